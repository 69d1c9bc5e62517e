package traffic

import (
	"encoding/binary"
	"fmt"
	"net/netip"
	"slices"
	"testing"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/vpntest"
)

// sendingKey identifies the key of a transport message.
type sendingKey struct {
	to    netip.Addr
	index uint32
}

// sendingKeys returns the keys of the transport messages that a gateway has sent to devices and to other gateways.
func sendingKeys(g *nodetest.Gateway, all []vpntest.Datagram) map[sendingKey]bool {
	keys := map[sendingKey]bool{}
	for _, d := range all {
		if d.From.Addr() == g.Addr && d.Type() == 4 {
			keys[sendingKey{d.To.Addr(), binary.LittleEndian.Uint32(d.Payload[4:])}] = true
		}
	}
	return keys
}

// A forward step of the wall clock may mean that the machine was restored from a snapshot, so the gateway never again sends under a
// key that it had then. If the clock was only corrected, that costs the devices less than a second, and no failover.
func TestClockStepReplacesAllKeys(t *testing.T) {
	t.Parallel()
	for name, gateways := range map[string]int{"alone": 1, "in a cluster": 3} {
		nodetest.WithFleet(t, name, gateways, 6, func(f *nodetest.Fleet) {
			g := f.Gateways[0]
			seen := nodetest.NewTap(f.World)
			time.Sleep(12 * time.Second)
			f.AllReplyAfter(0)
			before := sendingKeys(g, seen.Take(0))

			stop := nodetest.PingSteadily(f.Devices)
			g.Skew(time.Minute)
			f.Wait("the gateway notices the step", 3100*time.Millisecond, func() bool { return f.Logged("replacing all session keys") == 1 })
			seen.Take(0)
			time.Sleep(3 * time.Second)
			if _, gap := stop(); gap > time.Second {
				f.T.Errorf("a device was silent for %v, want at most 1s", gap)
			}
			after := sendingKeys(g, seen.Take(0))
			for k := range after {
				if before[k] {
					f.T.Errorf("%v still gets messages under an old key", k.to)
				}
			}
			wantAtLeast(f.T, "the number of keys before the step", len(before), 2)
			wantAtLeast(f.T, "the number of keys after the step", len(after), 2)
			wantEqual(f.T, "the number of gateways that went down", f.Logged("gateway down"), 0)
			if gateways == 1 {
				return
			}
			nodetest.AtRest(f.T, f.Devices, f.Gateways...)
			victim := f.Gateways[1]
			for _, d := range f.Devices {
				if shown := f.Shown(g, d); shown.Reach.Failures[0].Successor == g.Name {
					victim = f.Gateways[shown.Gateway[0]-'a']
				}
			}
			victim.Kill()
			time.Sleep(500 * time.Millisecond)
			if n := f.Logged(`msg="took over"`); n == 0 || n != f.Logged(`"by handshake"=0`) {
				f.T.Error("the gateway has not got new standby copies")
			}
			f.AllReplyAfter(0)
		})
	}
	nodetest.WithFleet(t, "idle devices get a handshake", 1, 3, func(f *nodetest.Fleet) {
		seen := nodetest.NewTap(f.World)
		f.Last().Skew(time.Minute)
		time.Sleep(3100 * time.Millisecond)
		got := nodetest.InitiationsTo(seen)
		if slices.ContainsFunc(f.Devices, func(d *nodetest.Device) bool { return got[d.Addr] != 1 }) {
			f.T.Errorf("the initiations by address are %v, want one for each device", got)
		}
	})
}

// The devices do not roam, so most of them reach their serving gateway through a proxy. The corrected clock is that of their entry
// gateway, and then that of each other gateway.
func TestClockStepKeepsConnections(t *testing.T) {
	testenv.SkipUnlessLong(t, "a variant of TestClockStepReplacesAllKeys")
	t.Parallel()
	withOffice(t, "non-roaming devices", nil, nil, func(o *office) {
		var phones []*nodetest.Device
		for i := range testenv.Size(6, 300) {
			phones = append(phones, o.Device(i+2, fmt.Sprint("phone", i), o.Gateways[0], o.Gateways[0], nodetest.Roaming(vpntest.FixedEndpoint)))
		}
		time.Sleep(12 * time.Second)
		var conns []*tcpClient
		for _, d := range phones[:6] {
			conns = append(conns, o.clients.dial(d, officeServer))
		}
		if slices.Contains(conns, nil) {
			o.T.Fatal("a new connection fails")
		}
		for i, g := range o.Gateways {
			if nodetest.Status(o.T, g).Sessions == 0 {
				o.T.Fatalf("%s serves no device", g.Name)
			}
			stop := nodetest.PingSteadily(phones)
			g.Skew(time.Minute)
			time.Sleep(1500 * time.Millisecond)
			_, gap := stop()
			o.T.Logf("longest silence at the step of %s: %v", g.Name, gap)
			wantAtMost(o.T, "the longest silence at the step of "+g.Name, gap, time.Second)
			wantEqual(o.T, "the number of gateways that have replaced their keys", o.Logged("replacing all session keys"), i+1)
			if slices.ContainsFunc(conns, func(c *tcpClient) bool { return !c.works() }) {
				o.T.Errorf("after the step at %s, a connection does not work", g.Name)
			}
			if slices.ContainsFunc(phones, func(d *nodetest.Device) bool { return !d.Ping(nodetest.Inner, 50*time.Millisecond) }) {
				o.T.Errorf("after the step at %s, a device gets no reply", g.Name)
			}
		}
	})
}
