package doctor

import (
	"fmt"
	"slices"
	"strings"

	"gatemesh/node/api"
	"gatemesh/node/internal/problem"
	"gatemesh/vpn/kernel"
)

// CheckFirewall reports whether the host's firewall forwards device traffic. A firewall that forwards nothing usually
// closes the gateway's ports too, so the hint also opens the given ports, such as "51820/udp".
func CheckFirewall(h kernel.Status, ports []string) api.Check {
	openingFailed := h.OpenFirewall && h.FirewallErr != nil
	switch {
	case len(h.Blocking) > 0:
		text := "the firewall blocks forwarding of device traffic: chain " + api.NameFew(h.Blocking)
		if openingFailed {
			text += "; --open-firewall failed: " + h.FirewallErr.Error()
		}
		return problem.FirewallBlocks.New(text, firewallHint(h, ports))
	case openingFailed:
		return problem.FirewallBlocks.New("--open-firewall failed: "+h.FirewallErr.Error(),
			"accept packets from "+h.Interface+" and the replies yourself, and start with --open-firewall=false")
	case h.FirewallErr != nil:
		return problem.Passed("firewall", "not checked: %v", h.FirewallErr)
	}
	return problem.Passed("firewall", "no nftables chain blocks forwarding; the gateway's ports are not checked")
}

// checkFirewallBeforeStart is CheckFirewall for a gateway that has not yet had the chance to open the firewall.
func checkFirewallBeforeStart(h kernel.Status, openFirewall bool, ports []string) api.Check {
	if openFirewall && !slices.ContainsFunc(h.Blocking, isFirewalld) {
		return problem.Passed("firewall", "not checked: the gateway will try to allow forwarding, but opens no ports")
	}
	return CheckFirewall(h, ports)
}

// isFirewalld reports whether a chain belongs to firewalld. Hints do not offer --open-firewall for such a chain: recent
// versions create their table with `flags owner`, so that no other process can change the table.
func isFirewalld(chain string) bool { return strings.Contains(chain, " firewalld") }

// isIptables reports whether a chain belongs to iptables, which Docker and ufw use.
func isIptables(chain string) bool { return strings.HasSuffix(chain, " filter FORWARD") }

// firewallHint says how to open the chains of h.Blocking, and the ports.
func firewallHint(h kernel.Status, ports []string) string {
	if slices.ContainsFunc(h.Blocking, isFirewalld) {
		return "run `sudo firewall-cmd --permanent --zone=trusted --change-interface=" + h.Interface +
			" && sudo firewall-cmd --permanent --add-port=" + strings.Join(ports, " --add-port=") +
			" && sudo firewall-cmd --reload`; that also opens the gateway's ports, in the default zone"
	}
	hint := "accept packets from " + h.Interface + " and the replies in that chain"
	if !h.OpenFirewall {
		hint = "start the gateway with --open-firewall, or " + hint
	}
	list := strings.Join(ports, " ")
	if !slices.ContainsFunc(h.Blocking, isIptables) {
		return hint + "; the gateway's ports must be open too: " + list
	}
	return fmt.Sprintf("%s (Docker: in DOCKER-USER); the gateway's ports must be open too; with ufw, this does both: "+
		"`sudo ufw route allow in on %s && for port in %s; do sudo ufw allow $port; done`", hint, h.Interface, list)
}

// checkStateful warns if the firewall passes device traffic in general, but drops the traffic to and from routed
// networks.
func checkStateful(h kernel.Status) []api.Check {
	if len(h.Stateful) == 0 || len(h.Blocking) > 0 {
		return nil
	}
	hint := "start the gateway with --open-firewall, or accept `ct state untracked` from and to " + h.Interface +
		" in that chain"
	if slices.ContainsFunc(h.Stateful, isFirewalld) {
		hint = "run `sudo firewall-cmd --permanent --new-policy=gatemesh" +
			" && sudo firewall-cmd --permanent --policy=gatemesh --set-target=ACCEPT" +
			" && sudo firewall-cmd --permanent --policy=gatemesh --add-egress-zone=trusted" +
			" && sudo firewall-cmd --permanent --policy=gatemesh" +
			" --add-ingress-zone=$(sudo firewall-cmd --get-default-zone)" +
			" && sudo firewall-cmd --reload`; that forwards from the default zone to all of the trusted zone"
	}
	text := "the firewall drops the packets of routed networks, which are not tracked: chain " + api.NameFew(h.Stateful)
	return []api.Check{problem.FirewallBlocks.New(text, hint)}
}
