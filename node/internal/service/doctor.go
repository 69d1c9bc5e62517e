package service

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/node/api"
	"gatemesh/node/internal/membership/datadir"
	"gatemesh/node/internal/session"
	"gatemesh/vpn"
	"gatemesh/vpn/kernel"
	"gatemesh/vpn/netstack"
	"gatemesh/vpn/tun"
)

// Doctor implements [api.Doctor].
func (s *Service) Doctor(ctx context.Context) ([]api.Check, error) {
	r := s.running.Load()
	all := []api.Check{CheckDirectory(s.cfg.Data), s.checkDisk(), s.checkDataplane(r)}
	all = append(all, r.DNS.Probe(ctx)...) // before the passive checks, which report the loops that this probe finds
	var paths []api.Check
	var probes errgroup.Group
	probes.Go(func() error { paths = r.Paths.Probe(ctx); return nil })
	seen, lan := s.checkLAN(ctx)
	_ = probes.Wait() // no error is returned
	all = slices.Concat(all, s.passiveChecks(r), paths, s.checkNetworkConflicts())
	all = append(all, s.checkGateways(r, seen)...)
	all = append(all, s.checkReach(ctx, r)...)
	all = append(all, s.checkBalancer()...)
	all = append(all, s.checkProxies(r)...)
	all = append(all, s.checkTrunks(r)...)
	all = append(all, s.checkPolicy(ctx)...)
	all = append(all, s.checkVersions(), s.checkReplicas(r))
	if receivers, err := r.Alerts.Receivers(); err == nil && len(receivers) == 0 {
		all = append(all, api.Check{Name: "alerts", Result: api.OK, Text: "no alert receiver is configured; add one with `gatemesh alert receiver add`"})
	}
	if endpoint := s.privateEndpoint(); endpoint != "" {
		all = append(all, api.PrivateEndpointCheck(endpoint, s.cfg.Container))
	}
	all = append(all, lan...)
	return append(all, checkMTU(r.Mesh.Addrs().Local.Addr(), r.MTU)...), nil
}

// passiveChecks returns the checks that send no probes, and so are cheap enough for Status.
func (s *Service) passiveChecks(r *Running) []api.Check {
	return append(s.gatewayChecks(r), s.clusterChecks()...)
}

// clusterChecks returns the passive checks whose result is the same on all gateways.
func (s *Service) clusterChecks() []api.Check {
	return slices.Concat(s.checkWireGuardKeys(), s.lightClusterChecks(), s.checkDependents(), s.checkStranded())
}

// lightClusterChecks returns the cluster checks that do not scan all devices in the store.
func (s *Service) lightClusterChecks() []api.Check {
	return slices.Concat(s.checkImported(), s.membership.CheckReverted(), s.checkDevices(), s.checkBranches(), s.checkRules(),
		s.checkLoginPolicy(), s.checkSuspended(), s.cfg.Access.CheckAPITokenMakers())
}

// gatewayChecks returns the passive checks that are specific to this gateway.
func (s *Service) gatewayChecks(r *Running) []api.Check {
	all := []api.Check{s.membership.CheckAddress(), r.PoolState(), s.checkClocks(r)}
	all = slices.Concat(all, r.Uplink.Check(), r.Paths.Check())
	all = append(all, s.checkNetworks(r)...)
	all = append(all, s.checkNoNAT(r)...)
	all = append(all, s.cfg.Access.CheckDirectories()...)
	all = append(all, r.Alerts.Checks()...)
	if s.sessions.Has(session.Isolated) {
		all = append(all, api.Check{
			Name: "network", Result: api.Fail,
			Text: "this gateway is isolated: other gateways are unreachable and no device traffic arrives; it leaves the devices to the other gateways",
			Hint: "check this host's cable, switch and firewall; the gateway resumes automatically",
		})
	}
	return slices.Concat(all, hostChecks(r), s.checkRelays(r), s.checkVirtual(), r.CheckRestart(), r.CheckAdmin(), r.DNS.Check(),
		r.CheckDevicePort(), s.cfg.History.Check(), s.checkHostNames())
}

// CheckDirectory checks that other users of the host cannot read the secrets in a data directory. dir need not exist.
func CheckDirectory(dir string) api.Check {
	c := api.Check{Name: "data", Result: api.OK, Text: "only this user can read the secrets in " + dir}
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
			return api.Check{Name: c.Name, Result: api.Fail, Text: err.Error(), Hint: "run this as the gateway's user"}
		case name == "." && info.Mode().Perm()&0o022 != 0:
			return api.Check{
				Name: c.Name, Result: api.Fail, Text: fmt.Sprintf("others may write to %s (mode %#o)", path, info.Mode().Perm()),
				Hint: "chmod 700 " + path,
			}
		case name != "." && info.Mode().Perm()&0o077 != 0:
			return api.Check{
				Name: c.Name, Result: api.Fail, Text: fmt.Sprintf("others may read %s (mode %#o)", path, info.Mode().Perm()),
				Hint: "chmod go= " + path,
			}
		}
	}
	return c
}

func (s *Service) checkDisk() api.Check {
	d := s.disk()
	switch {
	case d.ReadOnly:
		effect := "changes are refused"
		if s.store.Outdated() {
			effect += ", and no devices are served: the changes from other gateways no longer fit in memory"
		}
		return api.Check{
			Name: "disk", Result: api.Fail,
			Text: fmt.Sprintf("nearly full: %d MB free, %d MB needed; %s", d.Free/1e6, (d.Needed+1e6-1)/1e6, effect),
			Hint: "free space on the volume of " + s.cfg.Data,
		}
	case d.Free == 0:
		return api.Check{Name: "disk", Result: api.OK, Text: "changes are accepted"}
	}
	return api.Check{Name: "disk", Result: api.OK, Text: fmt.Sprintf("%d MB free", d.Free/1e6)}
}

// checkDataplane reports whether this gateway serves devices.
func (s *Service) checkDataplane(r *Running) api.Check {
	c := api.Check{
		Name: "ports", Result: api.OK,
		Text: fmt.Sprintf("UDP %d serves devices (%s), %s serves gateways", r.Engine.Port(), r.Dataplane, r.Mesh.Addr()),
	}
	switch {
	case s.sessions.Has(session.DataplaneDown):
		c.Result, c.Text, c.Hint = api.Fail, "the data plane failed; no devices are served",
			"the gateway's log says why; it retries by itself"
	case s.sessions.Has(session.HostBroken | session.Isolated | session.UplinkDown | session.Outdated): // the ports are open, and other checks report these conditions
	case !s.sessions.Ready():
		c.Result, c.Text, c.Hint = api.Warn, "the gateway is starting and serves no devices yet", "wait a moment"
	case s.sessions.Has(session.Draining):
		c.Result, c.Text, c.Hint = api.Warn, "the gateway is drained and serves no devices",
			"`gatemesh drain --undo` lets it serve devices again"
	}
	return c
}

// maxDeviceChecks limits the number of device problems that are listed individually. It keeps the status readable when, for
// example, a power cut has set back the clocks of a whole site.
const maxDeviceChecks = 5

// checkDevices reports the alarms of devices.
func (s *Service) checkDevices() (all []api.Check) {
	if text := s.sessions.Expiring(); text != "" {
		all = append(all, api.Check{
			Name: "expiry", Result: api.Warn, Text: text,
			Hint: "see `gatemesh device list`, and renew with `gatemesh device set NAME --expires 90d`",
		})
	}
	alarms := s.sessions.Alarms()
	for i, a := range alarms {
		c := api.Check{Name: "devices", Result: api.Warn}
		switch {
		case i == maxDeviceChecks:
			c.Text, c.Hint = fmt.Sprintf("more device problems: %d", len(alarms)-i), "`gatemesh device list` marks them"
			return append(all, c)
		case a.Problem == api.ClockWentBack:
			c.Text = fmt.Sprintf("device %s is locked out: its clock went back, so its handshakes look like replays", a.Name)
			c.Hint = fmt.Sprintf("`gatemesh device reset-clock %s` lets it connect again", a.Name)
		default:
			c.Text = fmt.Sprintf("device %s is used at two addresses at once: %s and %s", a.Name, vpn.AddrText(a.Addresses[0]), vpn.AddrText(a.Addresses[1]))
			c.Hint = fmt.Sprintf("give each machine its own file with `gatemesh device add`; if one of the machines is not yours, run `gatemesh device rekey %s`", a.Name)
		}
		all = append(all, c)
	}
	return all
}

// dependents is a count of the devices that depend on one gateway.
type dependents struct {
	certain, uncertain int
	expires            time.Time
}

// checkDependents warns of devices that would be cut off if one gateway failed. Counting them reads every session, and each `device
// add` requests the status, so the count is cached (see cacheTTL).
func (s *Service) checkDependents() []api.Check {
	d := s.dependents.Load()
	if begin := time.Now(); d == nil || !begin.Before(d.expires) {
		ctx, cancel := context.WithTimeout(context.Background(), 2*pollWait)
		defer cancel()
		certain, uncertain := s.sessions.Dependents(ctx)
		d = &dependents{certain, uncertain, begin.Add(cacheTTL(time.Since(begin)))}
		s.dependents.Store(d)
	}
	if d.certain+d.uncertain == 0 {
		return nil
	}
	hint := "`gatemesh device list` marks them; most need a new file, and `gatemesh device show NAME` says what each device needs"
	if b := s.sessions.BalancerOf(s.self); b.Address != "" && !b.Checked {
		hint = session.HealthCheckHint
	}
	return []api.Check{{Name: "failover", Result: api.Warn, Text: d.String(), Hint: hint}}
}

func (d dependents) String() string {
	text := fmt.Sprintf("%d devices depend on one gateway", d.certain)
	switch {
	case d.certain == 0 && d.uncertain == 1:
		return "1 device may depend on one gateway"
	case d.certain == 0:
		return fmt.Sprintf("%d devices may depend on one gateway", d.uncertain)
	case d.certain == 1:
		text = "1 device depends on one gateway"
	}
	if d.uncertain > 0 {
		text += fmt.Sprintf(", and %d more may", d.uncertain)
	}
	return text
}

// checkProxies warns of gateways to which this gateway cannot proxy packets.
func (s *Service) checkProxies(r *Running) []api.Check {
	gateways, err := s.store.Gateways()
	if err != nil {
		return []api.Check{{Name: "proxies", Result: api.Fail, Text: err.Error()}}
	}
	var names []string
	for _, g := range gateways {
		p := s.peers.Of(g.Node)
		if p.Report.Serving && g.HasGatewayKey() && (!p.CanProxy(time.Now()) || p.Port.Blocked) {
			names = append(names, g.Name)
		}
	}
	if len(names) == 0 {
		return nil
	}
	return []api.Check{{
		Name: "proxies", Result: api.Warn,
		Text: fmt.Sprintf("no answer from the WireGuard port of %s: this gateway forwards a device's traffic there only if the device has backup gateways", strings.Join(names, ", ")),
		Hint: "allow UDP between the gateways' mesh addresses on their --listen ports",
	}}
}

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

// CheckHost checks whether the host can forward device traffic. It does not need a running gateway. If kernel is true, it checks
// for the TUN data plane. If openFirewall is true, it assumes that the gateway may add firewall rules.
func CheckHost(plane, openFirewall bool) []api.Check {
	all := checkMTU(netip.Addr{}, tun.DefaultMTU)
	if !plane {
		return append(all, checkUserspace(netstack.CheckEcho()))
	}
	all = append(all, api.Check{Name: "forwarding", Result: api.OK, Text: "will be switched on by the gateway"})
	if openFirewall {
		return append(all, api.Check{Name: "firewall", Result: api.OK, Text: "will be opened by the gateway"})
	}
	h := kernel.Status{Interface: fmt.Sprintf(kernel.DefaultName, 0)}
	anyPool := []netip.Prefix{netip.MustParsePrefix("0.0.0.0/0"), netip.MustParsePrefix("fd00::/8")}
	h.Blocking, h.FirewallErr = kernel.BlockingChains(h.Interface, anyPool)
	return append(all, CheckFirewall(h))
}

func hostChecks(r *Running) []api.Check {
	h, plane := r.Host()
	if !plane {
		return []api.Check{checkUserspace(r.CheckEcho())}
	}
	all := []api.Check{CheckForwarding(h)}
	if c := CheckFirewall(h); c.Result != api.OK { // report only problems; it takes a probe to confirm success
		all = append(all, c)
	}
	return append(all, checkFlows(h.Interface, kernel.DroppedFlows(h.Interface))...)
}

// checkFlows warns if devices have reached their limit of tracked flows.
func checkFlows(name string, dropped uint64) []api.Check {
	if dropped == 0 {
		return nil
	}
	return []api.Check{{
		Name: "flows", Result: api.Warn,
		Text: fmt.Sprintf("devices on %s have reached their limit of flows, or open flows too fast; packets dropped: %d", name, dropped),
		Hint: "run `conntrack -L` to see which devices opened the flows; if net.netfilter.nf_conntrack_max is below 131072, raise it and restart the gateway",
	}}
}

// checkBypass warns if the host has refused the policy routing for the WireGuard port.
func checkBypass(h kernel.Status) []api.Check {
	if h.BypassErr == nil {
		return nil
	}
	return []api.Check{{
		Name: "routes", Result: api.Warn,
		Text: "devices that send from a branch's networks may get no answer from this gateway: " + h.BypassErr.Error(),
		Hint: "the host needs policy routing (`ip rule`); where /proc/sys is read-only, set net.ipv4.conf.all.rp_filter=2",
	}}
}

// checkUserspace reports which protocols the userspace data plane carries. echo is the result of netstack.CheckEcho.
func checkUserspace(echo error) api.Check {
	c := api.Check{Name: "forwarding", Result: api.OK, Text: "not needed: the userspace data plane carries TCP, UDP and ping itself"}
	if echo != nil {
		c.Result, c.Hint = api.Warn, netstack.EchoHint
		c.Text = "the userspace data plane carries TCP and UDP, but no ping: " + echo.Error()
	}
	return c
}

// CheckForwarding reports whether the host forwards device traffic. Missing IPv6 is not a failure.
func CheckForwarding(h kernel.Status) api.Check {
	c := api.Check{Name: "forwarding", Result: api.OK, Text: "switched on for IPv4 and IPv6"}
	switch {
	case h.Fault != nil:
		c.Result, c.Text = api.Fail, fmt.Sprintf("cannot maintain the configuration of %s: %v", h.Interface, h.Fault)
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
func CheckFirewall(h kernel.Status) api.Check {
	c := api.Check{Name: "firewall", Result: api.OK, Text: "no nftables chain blocks devices"}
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
	c.Result, c.Text = api.Warn, "the firewall blocks forwarding of device traffic: chain "+api.NameFew(h.Blocking)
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

// checkMTU warns if the MTU of the interface with the given address is too small for the tunnel. The zero address matches any
// interface. Probes cannot detect this problem, because the host fragments its own datagrams.
func checkMTU(at netip.Addr, mtu int) []api.Check {
	for _, i := range multicastInterfaces() {
		addrs, _ := i.Addrs() // on error, no address matches
		mine := !at.IsValid()
		for _, a := range addrs {
			p, err := netip.ParsePrefix(a.String())
			mine = mine || (err == nil && p.Addr() == at)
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
