package node_test

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"gatemesh/cluster"
	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/internal/problem"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/vpntest"
)

// oldServer is a WireGuard server, and the keys of its clients. All have one preshared key.
type oldServer struct {
	api.WireGuardServer
	clients [][32]byte
}

var oldPSK = [32]byte{1: 5}

func newOldServer(peers int, port uint16) *oldServer {
	private, public := vpntest.NewKey()
	s := &oldServer{WireGuardServer: api.WireGuardServer{
		PrivateKey: cluster.KeyString(private), PublicKey: cluster.KeyString(public), Port: port,
		Addresses: []netip.Prefix{netip.MustParsePrefix("10.8.0.254/24")},
	}}
	for i := range peers {
		private, public := vpntest.NewKey()
		s.clients, s.Peers = append(s.clients, private), append(s.Peers, api.WireGuardPeer{
			Name: fmt.Sprint("peer", i), PublicKey: cluster.KeyString(public), PresharedKey: cluster.KeyString(oldPSK),
			Addresses: []netip.Addr{netip.AddrFrom4([4]byte{10, 8, 0, byte(i + 1)})},
		})
	}
	return s
}

func (s *oldServer) atStart(c *node.Config) { c.Import = &s.WireGuardServer }

// boot starts a client with the file that the server gave it, toward the first gateway.
func (s *oldServer) boot(f *fleet, i int) *nodetest.Device {
	p := s.Peers[i]
	file := api.Enrolment{
		PublicKey: s.PublicKey, Keepalive: 25, Device: api.Device{Name: p.Name, ID: p.PublicKey, Addresses: []string{p.Addresses[0].String()}},
	}
	return f.Connect(i+1, s.clients[i], file, f.gateways[0], func(_ *nodetest.Device, c *vpntest.ClientConfig) {
		c.PresharedKey, c.Endpoint = oldPSK, netip.AddrPortFrom(c.Endpoint.Addr(), s.Port)
	})
}

func (f *fleet) wantImportRefused(q api.Import, text string) {
	f.t.Helper()
	var refused *api.Error
	if _, err := f.gateways[0].Import(f.t.Context(), q); !errors.As(err, &refused) || !strings.Contains(refused.Message, text) || refused.Hint == "" {
		f.t.Errorf("got %v, want %q and a hint", err, text)
	}
}

func TestImportAtStart(t *testing.T) {
	t.Parallel()
	s := newOldServer(8, 443)
	s.Peers[6].Disabled, s.Peers[7].Expires = true, time.Date(1960, 1, 1, 0, 0, 0, 0, time.UTC)
	withFleet(t, "clients connect, spread and fail over", 1, 0, func(f *fleet) {
		for i := range s.Peers {
			d := s.boot(f, i)
			if served := d.Ping(nodetest.Inner, time.Second); served != (i < 6) {
				f.t.Fatalf("%s is served: %v", d.Name, served)
			} else if served {
				f.devices = append(f.devices, d)
			}
		}
		if st, _ := f.last().Status(f.t.Context()); len(st.Problems) > 0 || st.PublicKey != s.PublicKey {
			f.t.Errorf("status %+v", st)
		}
		f.grow()
		time.Sleep(10 * time.Second)
		f.wantSessions(3, 3)
		f.suffer(f.gateways[0], time.Second, 110*time.Millisecond, f.gateways[0].Kill)
		if port := f.devices[0].Peer(f.t).Endpoint.Port(); port != s.Port {
			f.t.Errorf("a gateway that joined listens on port %d", port)
		}
	}, s.atStart)
	withFleet(t, "a later start brings no device back", 1, 0, func(f *fleet) {
		for _, p := range s.Peers {
			if err := f.last().RemoveDevice(f.t.Context(), p.Name); err != nil {
				f.t.Fatal(err)
			}
		}
		f.last().Stop()
		f.last().Start(s.atStart)
		f.WaitReady(5*time.Second, f.last())
		if all, err := f.last().ListDevices(f.t.Context()); err != nil || len(all) > 0 {
			f.t.Errorf("%d devices, %v", len(all), err)
		}
	}, s.atStart)
	withFleet(t, "not beside gateways that cannot be asked", 2, 0, func(f *fleet) {
		f.last().Stop()
		f.last().Start(s.atStart)
		if err := f.last().Failure(5 * time.Second); !strings.Contains(err.Error(), "other gateways") {
			f.t.Error(err)
		}
	})
}

func TestImportIntoRunningCluster(t *testing.T) {
	t.Parallel()
	withFleet(t, "all gateways take the server's port", 3, 0, func(f *fleet) {
		s := newOldServer(3, 443)
		s.Public = "vpn.example.org:443"
		f.Names.Store("vpn.example.org", f.gateways[0].Addr)
		changeSettings(f.t, f.last(), map[string]string{"gateway-nat": "absent"}) // so devices may be steered to private addresses
		if _, err := f.gateways[0].Import(f.t.Context(), api.Import{Server: s.WireGuardServer}); err != nil {
			f.t.Fatal(err)
		}
		f.wantProblem(f.gateways[0], problem.FilesOldPort, "") // the pending restart lets the clients in
		for _, g := range f.gateways {
			if err := g.Ended(15 * time.Second); !errors.Is(err, node.ErrRestart) {
				f.t.Fatalf("%s: %v", g.Name, err)
			}
		}
		for _, g := range f.gateways {
			g.Start()
		}
		f.WaitReady(15*time.Second, f.gateways...)
		for i := range s.Peers {
			f.devices = append(f.devices, f.repliesWithin(time.Second, s.boot(f, i)))
		}
		f.wantSessions(1, 1, 1)
		if _, e := f.Enrol(f.gateways[0], "new"); e.Endpoint != s.Public || !strings.HasPrefix(e.Device.Addresses[0], "10.8.0.") {
			f.t.Errorf("a new device gets %s and %v", e.Endpoint, e.Device.Addresses)
		}
		f.wantImportRefused(api.Import{Server: s.WireGuardServer}, "imported already")
	})
	withFleet(t, "the gateway gets room for all clients", 1, 0, func(f *fleet) {
		s := newOldServer(node.DefaultCapacity+1, nodetest.DevicePort)
		for i := range s.Peers {
			s.Peers[i].Addresses = nil
		}
		if _, err := f.last().Import(f.t.Context(), api.Import{Server: s.WireGuardServer}); err != nil {
			f.t.Fatal(err)
		}
		f.last().Stop()
		f.last().Start()
		f.WaitReady(5*time.Second, f.last())
		if all, err := f.last().ListGateways(f.t.Context()); err != nil || all[0].Capacity < len(s.Peers) {
			f.t.Errorf("%+v, %v", all, err)
		}
	})
	withFleet(t, "refusals change nothing", 2, 1, func(f *fleet) {
		s := newOldServer(1, nodetest.DevicePort).WireGuardServer
		f.wantImportRefused(api.Import{Server: s}, "has devices")
		plan, err := f.last().Import(f.t.Context(), api.Import{Server: s.WithoutSecrets(), DryRun: true})
		if err != nil || plan.Obstacle == nil {
			f.t.Errorf("dry run: %+v, %v", plan, err)
		}
		f.repliesWithin(time.Second, f.devices[0])
		if err := f.gateways[0].RemoveDevice(f.t.Context(), f.devices[0].Name); err != nil {
			f.t.Fatal(err)
		}
		f.wantImportRefused(api.Import{Server: s.WithoutSecrets()}, "private key")
		twice := s
		twice.Peers = slices.Repeat(s.Peers, 2)
		f.wantImportRefused(api.Import{Server: twice}, "peer0")
		f.last().Kill()
		time.Sleep(5 * time.Second)
		f.wantImportRefused(api.Import{Server: s}, "offline")
	})
}
