package vpn

import (
	"errors"
	"net/netip"
	"slices"
	"testing"
	"time"

	"gatemesh/vpn/filter"
	"gatemesh/vpn/vpntest"
)

var flowDevice, flowServer = benchAddr(64, 1, false), benchAddr(99, 1, false)

// flowGateway is a gateway that serves flowDevice, which may send to anybody and gets only answers.
type flowGateway struct {
	*Engine
	device *peer
	far    *keypair
	rules  *filter.Filter
}

func newFlowGateway(tb testing.TB) flowGateway {
	o := flowGateway{Engine: newStoppedEngine(tb)}
	o.device, o.far = addSession(tb, o.Engine, flowDevice)
	discardEdges(o.Engine)
	o.rules = filter.Compile(filter.Policy{Sets: []filter.Set{{Devices: true}, {Prefixes: []netip.Prefix{netip.MustParsePrefix("0.0.0.0/0")}}}, Rules: []filter.Rule{{To: 1}}})
	o.SetFilter(o.rules, false)
	return o
}

func (o flowGateway) receive(packet []byte) {
	b := withRoom(packet)
	m, _ := sealPacket(o.far, b, len(packet), defaultMTU)
	r := &receiver{engine: o.Engine}
	r.datagram(b, len(m), &vpntest.Endpoint{AddrPort: netip.MustParseAddrPort("203.0.113.1:9")}, o.now())
	r.flush(o.now())
}

func (o flowGateway) ping(first, n int) {
	for id := range n {
		o.receive(vpntest.EchoRequest(flowDevice, flowServer, uint16(first+id), 0, nil))
	}
}

// answered counts the pings of the first n whose replies pass by these flows.
func (o flowGateway) answered(flows *filter.Flows, n int) (count int) {
	for id := range n {
		var p filter.Packet
		p.Parse(vpntest.EchoReply(vpntest.EchoRequest(flowDevice, flowServer, uint16(id), 0, nil)))
		if passes, _ := o.rules.Evaluate(&p, filter.ToDevice, flows, o.now()); passes {
			count++
		}
	}
	return count
}

func TestFlowsAreCopiedWhenDue(t *testing.T) {
	o := newFlowGateway(t)
	k := o.device.Key
	a, b := newStoppedEngine(t, Device{Key: k}), newStoppedEngine(t, Device{Key: k})
	copyTo := func(to *Engine, want int) {
		t.Helper()
		if err := o.ExportFlows(to.Incarnation(), 300, to.ImportFlows); err != nil {
			t.Fatal(err)
		}
		p := &peer{Remote: o.device.Remote}
		to.importedFlows.giveTo(p, false, to.now())
		if got := o.answered(&p.flows, 200); got != want {
			t.Errorf("the successor knows %d flows, want %d", got, want)
		}
		if o.FlowsDue(to.Incarnation()) {
			t.Error("after ExportFlows, flows are still due")
		}
	}
	// Flows go only to the gateway that has got the session's keys last.
	o.ping(0, 50)
	copyTo(a, 0)
	for _, to := range []*Engine{a, b} {
		if _, err := o.Export(k, to.Incarnation(), false); err != nil {
			t.Fatal(err)
		}
		copyTo(to, 50)
	}
	o.ping(0, 50)
	if o.FlowsDue(b.Incarnation()) {
		t.Error("flows are due that have not changed")
	}
	o.ping(50, 50)
	copyTo(a, 50)

	// Flows whose copy was lost are sent again.
	lost := errors.New("lost")
	if err := o.ExportFlows(b.Incarnation(), 300, func([]byte) error { return lost }); !errors.Is(err, lost) {
		t.Errorf("ExportFlows = %v, want the error of its send function", err)
	}
	copyTo(b, 100)
	if next := b.importedFlows.expire(b.now() + flowCopyLifetime + time.Second); next != 0 {
		t.Error("the copy stays for ever")
	}
}

func TestFlowsAreCopiedWithoutUsableKeys(t *testing.T) {
	o := newFlowGateway(t)
	successor := newStoppedEngine(t)
	o.ping(0, 1)
	o.device.current.Load().created -= RejectAfterTime
	if _, err := o.Export(o.device.Key, successor.Incarnation(), false); !errors.Is(err, ErrNoSession) {
		t.Errorf("Export of expired keys = %v, want ErrNoSession", err)
	}
	if !o.FlowsDue(successor.Incarnation()) {
		t.Error("after the failed Export, no flows are due")
	}
}

func TestDeviceReportsErrorsOnlyAboutItself(t *testing.T) {
	o := newFlowGateway(t)
	o.receive(vpntest.Packet(flowDevice, flowServer, filter.TCP, make([]byte, 20))) // the connection that is quoted
	for i, about := range []netip.Addr{flowDevice, flowDevice.Next()} {
		quote := vpntest.Packet(flowServer, about, filter.TCP, make([]byte, 8))
		o.receive(vpntest.Packet(flowDevice, flowServer, filter.ICMP, append([]byte{3, 4, 0, 0, 0, 0, 2, 64}, quote...)))
		o.WantCounters(t, "after an error about "+about.String(), Counters{"BadSource": uint64(i), "Denied": 0})
	}
}

func FuzzImportFlows(f *testing.F) {
	o := newFlowGateway(f)
	o.ping(0, 3)
	k := Key{1}
	_ = o.ExportFlows(1, 1000, func(chunk []byte) error {
		f.Add(slices.Concat(k[:], chunk[len(k):], chunk)) // the second device is not enrolled
		return nil
	}, o.device.Key)
	e := newStoppedEngine(f, Device{Key: k})
	f.Fuzz(func(t *testing.T, chunk []byte) {
		_ = e.ImportFlows(chunk)
		for held := range e.importedFlows.byDevice.All() {
			if held != k {
				t.Fatalf("flows of %v are kept", held)
			}
		}
	})
}
