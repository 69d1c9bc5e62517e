package core

import (
	"net/netip"
	"slices"
	"testing"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/mesh"
)

func TestPathClosesWhenDeviceLeaves(t *testing.T) {
	self, serving, other := gateway.ID{1}, gateway.ID{2}, gateway.ID{3}
	at := netip.MustParseAddrPort
	for name, c := range map[string]struct {
		mapping string     // the device's address as this gateway sees it
		by      gateway.ID // reports the session's address
		seen    string     // after the serving gateway saw 192.0.2.1:1
		closes  bool
	}{
		"it stays":                                  {"192.0.2.1:1", serving, "192.0.2.1:1", false},
		"another network":                           {"192.0.2.1:2", serving, "198.51.100.1:1", true},
		"another port":                              {"192.0.2.1:1", serving, "192.0.2.1:3", true},
		"one mapping of several changes":            {"192.0.2.1:2", serving, "192.0.2.1:3", false},
		"the backup peer moved first":               {"198.51.100.1:2", serving, "198.51.100.1:1", false},
		"another serving gateway sees it elsewhere": {"192.0.2.1:1", other, "[2001:db8::1]:1", false},
	} {
		var p paths
		p.set(self, at(c.mapping), time.Time{})
		p.session = newPath(serving, at("192.0.2.1:1"))
		if got := p.follow(c.by, at(c.seen), self); got != c.closes {
			t.Errorf("%s: follow = %v, want %v", name, got, c.closes)
		}
		if closed := len(p.open) == 0; closed != c.closes {
			t.Errorf("%s: the paths to %v are open, want this gateway's path closed: %v", name, p.gateways(), c.closes)
		}
	}
}

// A backup gateway needs the device's NAT mappings to compute the successors, and nothing else.
func TestBackupGatewayKeepsOnlyMappings(t *testing.T) {
	l := newLoneCore()
	serving, other := gateway.ID{2}, gateway.ID{3}
	l.meshEvent(mesh.Up, mesh.Member{ID: serving, Status: mesh.Alive})
	l.peerServes(serving)
	l.servedBy(t, serving)
	l.input(BackupPeerEvent{Device: loneDevice, Endpoint: loneEndpoint, NewKeys: true, Initiated: l.clock})
	l.input(PathReport{Sender: other, Paths: []Path{{Device: loneDevice, Endpoint: loneEndpoint}}})
	l.pass(2 * tidyInterval)
	l.input(BackupPeerEvent{Device: loneDevice, Endpoint: loneEndpoint})
	if got := l.devices.Len(); got != 0 {
		t.Errorf("after a keepalive the core has %d records of devices, want none", got)
	}
	want := []gateway.ID{l.self, other}
	if got := l.mappings(loneDevice).gateways(); !slices.Equal(got, want) {
		t.Errorf("the device has mappings for %v, want %v", got, want)
	}

	l.input(BackupPeerEvent{Device: loneDevice})
	l.input(PathReport{Sender: other, Paths: []Path{{Device: loneDevice}}})
	if got := l.paths.Len(); got != 0 {
		t.Errorf("after the last mapping has closed, the core has the paths of %d devices, want none", got)
	}
}
