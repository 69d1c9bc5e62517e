package doctor

import (
	"strings"
	"testing"

	"gatemesh/node/internal/problem"
	"gatemesh/vpn/kernel"
)

// The hints offer --open-firewall only for a chain to which the gateway can add rules.
func TestFirewallHints(t *testing.T) {
	for chain, canOpen := range map[string]bool{
		"inet firewalld filter_FORWARD":             false,
		"inet firewalld_policy_drop filter_forward": false, // during a reload
		"ip filter FORWARD":                         true,
		"inet filter forward":                       true,
	} {
		t.Run(chain, func(t *testing.T) {
			ports := []string{"4500/udp", "7000/tcp"}
			blocking := kernel.Status{Blocking: []string{chain}}
			hint := CheckFirewall(blocking, ports).Hint
			for _, port := range ports {
				if !strings.Contains(hint, port) {
					t.Errorf("the hint lacks %s: %s", port, hint)
				}
			}
			routed := checkStateful(kernel.Status{Stateful: []string{chain}})[0].Hint
			for _, hint := range []string{hint, routed} {
				if offered := strings.Contains(hint, "--open-firewall"); offered != canOpen {
					t.Errorf("--open-firewall is offered: %v, want %v: %s", offered, canOpen, hint)
				}
			}
			if c := checkFirewallBeforeStart(blocking, true, ports); problem.FirewallBlocks.Is(c) == canOpen {
				t.Errorf("checkFirewallBeforeStart with --open-firewall = %v, want a blocking firewall: %v", c, !canOpen)
			}
		})
	}
}
