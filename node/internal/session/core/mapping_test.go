package core

import (
	"net/netip"
	"testing"
	"time"

	"gatemesh/internal/gateway"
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
