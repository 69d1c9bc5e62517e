package node

import (
	"strings"
	"testing"
)

func TestFirewallPorts(t *testing.T) {
	for want, cfg := range map[string]Config{
		"4500/udp 4500/tcp 7946/tcp 7946/udp 7443/tcp": {TCP: TCPAuto, Mesh: DefaultMesh, Admin: DefaultAdmin},
		"4500/udp 443/tcp 53/tcp 53/udp":               {TCP: ":443", DNS: "192.0.2.1:53", Health: ":8080"},
		"4500/udp":                                     {TCP: TCPOff, Mesh: "[::1]:7946", Admin: "localhost:7443"},
	} {
		if got := strings.Join(cfg.firewallPorts(4500), " "); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
