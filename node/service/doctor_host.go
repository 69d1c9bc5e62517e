package service

import (
	"fmt"
	"net"
	"net/netip"
	"strings"

	"gatemesh/node/api"
	"gatemesh/vpn/tun"
)

// tunnelOverhead is what IPv6, UDP and WireGuard add to a packet, in bytes.
const tunnelOverhead = 80

// multicastInterfaces returns the interfaces on which gateways find each other.
func multicastInterfaces() (up []net.Interface) {
	all, err := net.Interfaces()
	if err != nil {
		return nil
	}
	const want = net.FlagUp | net.FlagMulticast
	for _, i := range all {
		if addrs, err := i.Addrs(); err == nil && len(addrs) > 0 &&
			i.Flags&(want|net.FlagLoopback|net.FlagPointToPoint) == want {
			up = append(up, i)
		}
	}
	return up
}

// CheckHost checks, without a running gateway, whether the host can forward device traffic. kernel selects the TUN data plane;
// openFirewall means that the gateway may add firewall rules.
func CheckHost(kernel, openFirewall bool) []api.Check {
	all := checkMTU(netip.Addr{}, tun.DefaultMTU)
	if !kernel {
		return append(all, checkUserspace(tun.CheckEcho()))
	}
	all = append(all, api.Check{Name: "forwarding", Result: api.OK, Text: "will be switched on by the gateway"})
	if openFirewall {
		return append(all, api.Check{Name: "firewall", Result: api.OK, Text: "will be opened by the gateway"})
	}
	h := tun.Host{Interface: fmt.Sprintf(tun.DefaultName, 0)}
	anyPool := []netip.Prefix{netip.MustParsePrefix("0.0.0.0/0"), netip.MustParsePrefix("fd00::/8")}
	h.Blocking, h.FirewallErr = tun.BlockingChains(h.Interface, anyPool)
	return append(all, CheckFirewall(h))
}

func hostChecks(r *Running) []api.Check {
	h, kernel := r.Host()
	if !kernel {
		return []api.Check{checkUserspace(r.CheckEcho())}
	}
	all := []api.Check{CheckForwarding(h)}
	if c := CheckFirewall(h); c.Result != api.OK { // only the probes can confirm that packets pass
		all = append(all, c)
	}
	return append(all, checkFlows(h.Interface, tun.DroppedFlows(h.Interface))...)
}

// checkFlows warns if devices have reached their limit of tracked flows.
func checkFlows(name string, dropped uint64) []api.Check {
	if dropped == 0 {
		return nil
	}
	return []api.Check{{
		Name: "flows", Result: api.Warn,
		Text: fmt.Sprintf("devices on %s have reached their limit of flows, or open flows too fast; packets dropped: %d", name, dropped),
		Hint: "`conntrack -L` shows whose flows they are; if net.netfilter.nf_conntrack_max is below 131072, raise it and restart the gateway",
	}}
}

// checkBypass warns if the host has refused the policy routing for the WireGuard port.
func checkBypass(h tun.Host) []api.Check {
	if h.BypassErr == nil {
		return nil
	}
	return []api.Check{{
		Name: "routes", Result: api.Warn,
		Text: "devices that send from a branch's networks may get no answer from this gateway: " + h.BypassErr.Error(),
		Hint: "the host needs policy routing (`ip rule`); where /proc/sys is read-only, set net.ipv4.conf.all.rp_filter=2",
	}}
}

// checkUserspace reports which protocols the userspace data plane carries. echo is the result of tun.CheckEcho.
func checkUserspace(echo error) api.Check {
	c := api.Check{Name: "forwarding", Result: api.OK, Text: "not needed: the userspace data plane carries TCP, UDP and ping itself"}
	if echo != nil {
		c.Result, c.Hint = api.Warn, tun.EchoHint
		c.Text = "the userspace data plane carries TCP and UDP, but no ping: " + echo.Error()
	}
	return c
}

// CheckForwarding reports whether the host forwards device traffic. Missing IPv6 is not a failure.
func CheckForwarding(h tun.Host) api.Check {
	c := api.Check{Name: "forwarding", Result: api.OK, Text: "switched on for IPv4 and IPv6"}
	switch {
	case h.Fault != nil:
		c.Result, c.Text = api.Fail, fmt.Sprintf("the set-up of %s cannot be kept: %v", h.Interface, h.Fault)
		c.Hint = "stop the firewall or network manager from changing it (`nft monitor` and `ip monitor` show changes); " +
			"the gateway then resumes automatically"
	case h.IPv6Disabled:
		c.Text = "switched on for IPv4; IPv6 is disabled on this host, so devices get \"unreachable\" for it"
	case h.NoIPv6Route:
		c.Text = "switched on for IPv4 and IPv6; this host has no IPv6 route to the internet, so devices get \"unreachable\" there"
	}
	if h.Fault == nil && len(h.TunnelOnly) > 0 {
		c.Text += "; the host does not forward other " + strings.Join(h.TunnelOnly, " and ") + " traffic (see --forwarding)"
	}
	return c
}

// CheckFirewall reports whether the host's firewall passes device traffic, with a hint on how to open it.
func CheckFirewall(h tun.Host) api.Check {
	c := api.Check{Name: "firewall", Result: api.OK, Text: "no chain of nftables blocks devices"}
	if len(h.Blocking) == 0 {
		if h.FirewallErr != nil {
			c.Text = "not checked: " + h.FirewallErr.Error()
		}
		if h.FirewallErr != nil && h.OpenFirewall {
			c.Result, c.Text = api.Warn, "--open-firewall failed: "+h.FirewallErr.Error()
			c.Hint = "accept packets from " + h.Interface + " and the replies yourself, and start with --open-firewall=false"
		}
		return c
	}
	c.Result, c.Text = api.Warn, "the firewall blocks forwarding of device traffic: chain "+nameFew(h.Blocking)
	c.Hint = fmt.Sprintf("accept packets from %s and the replies in that chain", h.Interface)
	if strings.Contains(c.Text, " firewalld ") {
		c.Hint = fmt.Sprintf("run `firewall-cmd --permanent --zone=trusted --add-interface=%s && firewall-cmd --reload`", h.Interface)
	} else if strings.Contains(c.Text, " filter FORWARD") {
		c.Hint += fmt.Sprintf(" (Docker: in DOCKER-USER; ufw: `ufw route allow in on %s`)", h.Interface)
	}
	if !h.OpenFirewall {
		c.Hint = "start with `gatemesh up --open-firewall`, or " + c.Hint
	} else if h.FirewallErr != nil {
		c.Text += "; --open-firewall failed: " + h.FirewallErr.Error()
	}
	return c
}

// checkMTU warns if the interface with the given address (any interface for the zero address) has too small an MTU for the
// tunnel. Probes cannot detect this, because the host fragments its own datagrams.
func checkMTU(at netip.Addr, mtu int) []api.Check {
	for _, i := range multicastInterfaces() {
		addrs, _ := i.Addrs() // on error, no address matches
		mine := !at.IsValid()
		for _, a := range addrs {
			p, err := netip.ParsePrefix(a.String())
			mine = mine || err == nil && p.Addr() == at
		}
		if mine && i.MTU < mtu+tunnelOverhead {
			return []api.Check{{
				Name: "MTU", Result: api.Warn,
				Text: fmt.Sprintf("%s has an MTU of %d; tunnel packets of %d bytes need %d", i.Name, i.MTU, mtu, mtu+tunnelOverhead),
				Hint: fmt.Sprintf("give devices `MTU = %d` in their configuration, or raise the MTU of %s", i.MTU-tunnelOverhead, i.Name),
			}}
		}
	}
	return nil
}
