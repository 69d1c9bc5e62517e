package node

import (
	"strings"
	"testing"
)

func TestFirewallPorts(t *testing.T) {
	for _, c := range []struct {
		name string
		cfg  Config
		want string
	}{
		{"defaults", Config{TCP: TCPAuto, Mesh: DefaultMesh, Admin: DefaultAdmin}, "4500/udp 4500/tcp 7946/tcp 7946/udp 7443/tcp"},
		{"DNS counts, health does not", Config{TCP: ":443", DNS: "192.0.2.1:53", Health: ":8080"}, "4500/udp 443/tcp 53/tcp 53/udp"},
		{"off or on loopback", Config{TCP: TCPOff, Mesh: "[::1]:7946", Admin: "localhost:7443"}, "4500/udp"},
	} {
		t.Run(c.name, func(t *testing.T) {
			if got := strings.Join(c.cfg.firewallPorts(4500), " "); got != c.want {
				t.Errorf("firewallPorts(4500) = %q, want %q", got, c.want)
			}
		})
	}
}
