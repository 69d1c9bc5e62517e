package core

import (
	"net/netip"
	"slices"
	"testing"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/node/internal/peers"
	"gatemesh/vpn"
)

// steppedBack returns a Core that has stepped back. Its device is of the given kind, and has one peer. Each office is a
// healthy gateway with a private address, whose WireGuard port does not answer.
func steppedBack(kind string, offices ...gateway.ID) *loneCore {
	l := newLoneCore()
	record := &model.DeviceRecord{File: &model.DeviceFile{Kind: kind, Endpoint: "192.0.2.1:51820"}}
	l.read.Device = func(model.Key) (*model.DeviceRecord, bool) { return record, true }
	l.around.Own.Health = Faulty
	l.around.Own.Duty = Evacuating
	report := peers.Report{
		Load:        peers.Load{Capacity: 10, Version: 1},
		Serving:     true,
		Incarnation: 1,
		Address:     PrivateAddress,
	}
	for _, id := range offices {
		l.meshEvent(mesh.Heartbeat, mesh.Member{ID: id, Status: mesh.Alive, Linked: true, Synced: true, Heartbeat: report.Encode()})
	}
	return l
}

func TestSteppedBackGatewayAnswersUnlessItCanProxy(t *testing.T) {
	office := gateway.ID{2}
	for _, kind := range []string{"ios", "wg-quick"} {
		for _, canProxy := range []bool{false, true} {
			l := steppedBack(kind, office)
			if canProxy {
				l.around.Peers = l.around.Peers.After(l.clock, peers.Answered{ID: office})
			}
			l.input(Initiation{Device: loneDevice, From: vpn.Route{Addr: loneEndpoint}})
			if got := len(emitted[Respond](l)) > 0; got == canProxy {
				t.Errorf("%s, can proxy %t: answered here %t, want %t", kind, canProxy, got, !canProxy)
			}
		}
	}
}

func TestSteppedBackGatewayInitiatesAtItsBackupPeer(t *testing.T) {
	for _, c := range []struct {
		name      string
		lifecycle Lifecycle
		want      bool
	}{
		{"running", Running, true},
		{"without a data plane", DataplaneLost, false},
		{"stopping", Stopping, false},
	} {
		l := steppedBack("ios", gateway.ID{2})
		l.around.Own.Lifecycle = c.lifecycle
		l.input(BackupPeerEvent{Device: loneDevice, Endpoint: loneEndpoint, NewKeys: true, Initiated: l.clock})
		l.pass(time.Second)
		if got := len(emitted[Handshake](l)) > 0; got != c.want {
			t.Errorf("%s: initiated %t, want %t", c.name, got, c.want)
		}
	}
}

func TestEvacuationChoosesASuccessorThatCanServe(t *testing.T) {
	offices := []gateway.ID{{2}, {3}}
	for _, able := range offices {
		l := steppedBack("ios", offices...)
		l.around.Peers = l.around.Peers.After(l.clock, peers.Answered{ID: able})
		l.input(SessionEvent{
			Kind:     vpn.Confirmed,
			Device:   loneDevice,
			Endpoint: loneEndpoint,
			Local:    netip.MustParseAddr("192.0.2.1"),
			At:       l.clock,
		})
		l.pass(100 * time.Millisecond)
		got := emitted[CopyFlows](l)
		if !slices.ContainsFunc(got, func(e CopyFlows) bool { return e.To.Node == able }) {
			t.Errorf("transfers %+v, want one to %v, for which this gateway can be a proxy", got, able)
		}
	}
}
