package doctor

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/sys/cpu"

	"gatemesh/cluster/model"
	"gatemesh/node/api"
	"gatemesh/node/internal/membership/datadir"
	"gatemesh/node/internal/problem"
	"gatemesh/vpn/kernel"
	"gatemesh/vpn/netstack"
	"gatemesh/vpn/tun"
)

// CheckDirectory checks that other users of the host cannot read the secrets in a data directory. dir need not exist.
func CheckDirectory(dir string) api.Check {
	c := problem.Passed("data", "only this user can read the secrets in %s", dir)
	if runtime.GOOS == "windows" {
		c.Text = dir
		return c
	}
	if _, err := os.Stat(dir); errors.Is(err, os.ErrNotExist) {
		c.Text = dir + " will be created"
		return c
	}
	for _, name := range []string{datadir.IdentityFile, datadir.StoreDir, "."} {
		path := filepath.Join(dir, name)
		info, err := os.Stat(path)
		switch {
		case errors.Is(err, os.ErrNotExist):
		case err != nil:
			return problem.DataExposed.New(err.Error(), "run this as the gateway's user")
		case name == "." && info.Mode().Perm()&0o022 != 0:
			return problem.DataExposed.New(fmt.Sprintf("others may write to %s (mode %#o)", path, info.Mode().Perm()),
				"chmod 700 "+path)
		case name != "." && info.Mode().Perm()&0o077 != 0:
			return problem.DataExposed.New(fmt.Sprintf("others may read %s (mode %#o)", path, info.Mode().Perm()),
				"chmod go= "+path)
		}
	}
	return c
}

// What IP, UDP and WireGuard add to a packet, in bytes.
const (
	overhead4 = 60
	overhead6 = 80
)

// CheckHost checks whether the host can forward device traffic. It does not need a running gateway. tunName is the
// name of the TUN interface, or "" for the userspace data plane. If openFirewall is true, CheckHost assumes that the
// gateway may add firewall rules. For ports, see [CheckFirewall].
func CheckHost(tunName string, openFirewall bool, ports []string) []api.Check {
	all := append(checkMTU(netip.Addr{}, tun.DefaultMTU), checkCipher()...)
	if tunName == "" {
		return append(all, checkUserspace(netstack.CheckEcho()))
	}
	all = append(all, problem.Passed("forwarding", "not checked: the gateway will try to switch it on"))
	h := kernel.Status{Interface: tunName}
	anyPool := []netip.Prefix{netip.MustParsePrefix("0.0.0.0/0"), netip.MustParsePrefix("fd00::/8")}
	h.Blocking, h.FirewallErr = kernel.BlockingChains(h.Interface, anyPool)
	return append(all, checkFirewallBeforeStart(h, openFirewall, ports))
}

// checkHost checks that the host forwards the packets of devices.
func (d *Doctor) checkHost() []api.Check {
	h, useTUN := d.parts.Host()
	if !useTUN && d.parts.CheckEcho == nil {
		return nil
	}
	if !useTUN {
		return append(d.checkLimited(), checkUserspace(d.parts.CheckEcho()))
	}
	firewall := problem.Only([]api.Check{CheckFirewall(h, d.parts.Ports)}) // it takes a probe to confirm success
	var flows []api.Check
	if dropped := kernel.DroppedFlows(h.Interface); dropped > 0 {
		flows = checkFlows(d.nameSources(kernel.LimitedSources(h.Interface)), dropped)
	}
	return slices.Concat([]api.Check{CheckForwarding(h)}, firewall, checkStateful(h), checkBypass(h), flows,
		checkTransit(h.DroppedTransit()), d.checkLimited())
}

// checkTransit warns if the gateway has dropped packets that the host would route between other interfaces.
func checkTransit(dropped []kernel.Transit) []api.Check {
	var paths []string
	for _, t := range dropped {
		paths = append(paths, "from "+t.In+" to "+t.Out)
	}
	return problem.TransitDropped.If(len(paths) > 0,
		"if the host is meant to route these packets, as for another VPN or Kubernetes, restart the gateway with --forwarding all; "+
			"then only the host's own firewall keeps neighbours from routing through it",
		"the gateway drops packets %s, so that its host does not become a router", api.NameFew(paths))
}

// checkCipher warns if an x86-64 processor lacks an extension that x/crypto's assembly code for ChaCha20-Poly1305
// needs.
func checkCipher() []api.Check {
	var missing []string
	features := map[string]bool{"AVX2": cpu.X86.HasAVX2, "BMI2": cpu.X86.HasBMI2, "SSSE3": cpu.X86.HasSSSE3}
	for name, has := range features {
		if !has {
			missing = append(missing, name)
		}
	}
	slices.Sort(missing)
	return problem.SlowCipher.If(runtime.GOARCH == "amd64" && len(missing) > 0,
		"give a virtual machine the host's CPU model or x86-64-v3 (Proxmox: type `host`; libvirt: `host-model`; QEMU: `-cpu host`), "+
			"then shut it down and start it; otherwise use a newer processor",
		"the processor lacks %s, so encryption is three to four times slower", strings.Join(missing, " and "))
}

// checkFlows warns if devices have reached their limit of tracked flows.
func checkFlows(sources []string, dropped uint64) []api.Check {
	if dropped == 0 {
		return nil
	}
	return []api.Check{problem.FlowLimit.New(
		fmt.Sprintf("devices have reached their limit of flows, or open flows too fast: %s; packets dropped: %d",
			api.NameFew(sources), dropped),
		"`conntrack -L -s ADDRESS` lists a device's flows; if net.netfilter.nf_conntrack_max is below 131072, raise it and restart the gateway")}
}

// nameSources returns each address with the name of the device that has the address, or routes it.
func (d *Doctor) nameSources(sources []netip.Addr) (names []string) {
	for _, a := range sources {
		name := a.String()
		if device, err := d.cfg.Store.DeviceBehind(a); err == nil {
			name = fmt.Sprintf("%s (%s)", device.Name, a)
		}
		names = append(names, name)
	}
	return names
}

// checkBypass warns if the host has refused the policy routing for the WireGuard port.
func checkBypass(h kernel.Status) []api.Check {
	if h.BypassErr == nil {
		return nil
	}
	return []api.Check{problem.HostRoutes.New("devices that send from a branch's networks may get no answer from this gateway: "+h.BypassErr.Error(),
		"the host needs policy routing (`ip rule`); where /proc/sys is read-only, set net.ipv4.conf.all.rp_filter=2")}
}

// checkLimited warns if a userspace stack has recently refused connections or flows at a limit.
func (d *Doctor) checkLimited() []api.Check {
	names := d.nameSources(d.parts.Limited())
	return problem.FlowLimit.If(len(names) > 0, netstack.LimitHint,
		"the userspace data plane has refused connections or flows of %s at its limit", api.NameFew(names))
}

// checkUserspace reports which protocols the userspace data plane carries. echo is the result of netstack.CheckEcho.
func checkUserspace(echo error) api.Check {
	c := problem.Passed("forwarding", "not needed: the userspace data plane carries TCP, UDP and ping itself")
	if echo != nil {
		c = problem.NoPing.New("the userspace data plane carries TCP and UDP, but no ping: "+echo.Error(),
			netstack.EchoHint)
	}
	return c
}

// CheckForwarding reports whether the host forwards device traffic. Missing IPv6 is not a failure.
func CheckForwarding(h kernel.Status) api.Check {
	c := problem.Passed("forwarding", "switched on for IPv4 and IPv6")
	switch {
	case h.Fault != nil:
		return problem.HostBroken.New(fmt.Sprintf("cannot maintain the configuration of %s: %v", h.Interface, h.Fault),
			"stop the firewall or network manager from changing it (`nft monitor` and `ip monitor` show changes); "+
				"the gateway then resumes automatically")
	case h.IPv6Disabled:
		c.Text = "switched on for IPv4; IPv6 is disabled on this host, so devices get \"unreachable\" for it"
	case h.NoIPv6Route:
		c.Text = "switched on for IPv4 and IPv6; this host has no IPv6 route to the internet, so devices get \"unreachable\" there"
	}
	if len(h.TunnelOnly) > 0 {
		c.Text += "; the host does not forward other " + strings.Join(h.TunnelOnly, " and ") +
			" traffic (see --forwarding)"
	}
	return c
}

// checkInterface runs checkMTU with the MTU that devices get: for the interface by which devices reach this gateway,
// and then for the interface by which their packets reach other gateways.
func (d *Doctor) checkInterface() []api.Check {
	if d.cfg.SimulatedHost {
		return nil
	}
	mtu := d.parts.MTU
	if lowered, err := strconv.Atoi(d.cfg.Store.AdminSetting(model.SettingDeviceMTU)); err == nil {
		mtu = min(mtu, lowered)
	}
	own := d.mesh.Addrs()
	if found := checkMTU(own.Default, mtu); found != nil || own.Default == own.Local.Addr() {
		return found
	}
	return checkMTU(own.Local.Addr(), mtu)
}

// checkMTU warns if the MTU of the interface with the given address is too small for the tunnel. The zero address
// matches any interface that has an address. Probes cannot detect this problem, because the host fragments its own
// datagrams.
func checkMTU(at netip.Addr, mtu int) []api.Check {
	const want = net.FlagUp | net.FlagMulticast
	all, _ := net.Interfaces() // on error, no interface matches
	for _, i := range all {
		if i.Flags&(want|net.FlagLoopback|net.FlagPointToPoint) != want {
			continue
		}
		addresses := addressesOf(i)
		if len(addresses) == 0 || (at.IsValid() && !slices.Contains(addresses, at)) {
			continue
		}
		if found := judgeMTU(i, addresses, mtu); found != nil || at.IsValid() {
			return found
		}
	}
	return nil
}

// addressesOf returns the addresses of an interface, or nil if they cannot be read.
func addressesOf(i net.Interface) (addresses []netip.Addr) {
	all, _ := i.Addrs()
	for _, a := range all {
		if p, err := netip.ParsePrefix(a.String()); err == nil {
			addresses = append(addresses, p.Addr())
		}
	}
	return addresses
}

// judgeMTU warns if a tunnel packet of mtu bytes does not fit an interface with the given addresses. The larger header
// of IPv6 counts only if the interface has a routable IPv6 address.
func judgeMTU(i net.Interface, addresses []netip.Addr, mtu int) []api.Check {
	const least = 1280 // RFC 8200 section 5
	overhead := overhead4
	if slices.ContainsFunc(addresses, func(a netip.Addr) bool { return a.Is6() && a.IsGlobalUnicast() }) {
		overhead = overhead6
	}
	fits := i.MTU - overhead
	hint := "raise the MTU of " + i.Name
	if fits >= least {
		hint = fmt.Sprintf("run `gatemesh cluster set device-mtu %d`, or %s", fits, hint)
	}
	return problem.InterfaceMTU.If(fits < mtu, hint,
		"%s has an MTU of %d; tunnel packets of %d bytes need %d", i.Name, i.MTU, mtu, mtu+overhead)
}
