package devicefile

import (
	"cmp"
	"fmt"
	"hash/fnv"
	"net"
	"net/netip"
	"reflect"
	"slices"
	"strconv"

	"gatemesh/cluster/model"
	"gatemesh/internal/fault"
	"gatemesh/internal/gateway"
	"gatemesh/node/api"
	"gatemesh/node/api/wgquick"
	"gatemesh/node/internal/clientkind"
)

// deviceKeepalive is the PersistentKeepalive in a device's file, in seconds. It keeps a NAT open.
const deviceKeepalive = 25

// HasOptions reports whether f has all the options that o sets. The endpoint "" matches any endpoint.
func HasOptions(f model.DeviceFile, o api.FileOptions) bool {
	if reflect.ValueOf(o).IsZero() {
		return true
	}
	want, err := WithOptions(f, o)
	if err != nil || !slices.Equal(want.AllowedIPs, f.AllowedIPs) {
		return false
	}
	want.AllowedIPs, want.Gateway, want.Endpoint = f.AllowedIPs, f.Gateway, cmp.Or(want.Endpoint, f.Endpoint)
	return reflect.DeepEqual(want, f)
}

// WithOptions returns f with the options in o applied. It returns a *fault.Error if no device could use the result.
func WithOptions(f model.DeviceFile, o api.FileOptions) (model.DeviceFile, error) {
	f.MTU = *cmp.Or(o.MTU, &f.MTU)
	f.IPv4Only = *cmp.Or(o.IPv4Only, &f.IPv4Only)
	f.NoBackups = *cmp.Or(o.NoBackups, &f.NoBackups)
	if o.For != nil {
		if err := clientkind.Check(*o.For); err != nil {
			return f, fault.Errorf(fault.Invalid, "", "%v", err)
		}
		f.Kind = *o.For
	} else if o.QR && clientkind.Of(f.Kind).Format != clientkind.App {
		f.Kind = clientkind.Phone
	}
	if o.AllowedIPs != nil || o.AllowCluster {
		f.AllowedIPs, f.AllowCluster = o.AllowedIPs, o.AllowCluster
	}
	f.DNS = *cmp.Or(o.DNS, &f.DNS)
	if _, err := model.ParseDNS(f.DNS); err != nil {
		return f, fault.Errorf(fault.Invalid, "write it like 10.0.0.53,example.org", "--dns: %v", err)
	}
	if o.Endpoint != nil {
		f.Endpoint, f.Gateway = *o.Endpoint, gateway.ID{}
		if _, ok := ParseEndpoint(f.Endpoint); !ok && f.Endpoint != "" {
			return f, fault.Errorf(fault.Invalid, "write it like vpn.example.org:51820",
				"--endpoint %.80q is not HOST:PORT", f.Endpoint)
		}
	}
	if err := (api.FileOptions{AllowedIPs: f.AllowedIPs, MTU: &f.MTU, IPv4Only: &f.IPv4Only}).Check(); err != nil {
		return f, fault.Errorf(fault.Invalid,
			"the options of the device's previous file apply unless you override them", "%v", err)
	}
	return f, nil
}

// Settings holds the inputs common to all configuration files.
type Settings struct {
	Gateways Gateways
	Routes   Routes
	DNS      string       // the setting device-dns
	MTU      int          // the setting device-mtu; 0 if not set
	Names    model.DNS    // the cluster's own name servers
	Inner    []netip.Addr // the gateways' addresses inside the tunnel
	Closed   bool         // the rules deny networks and the internet by default
}

// FileContents returns the file contents shared by all devices with the same options and networks. Cluster settings
// fill in unset options.
func (s Settings) FileContents(f model.DeviceFile, own []model.BranchNetwork) api.FileContents {
	if len(own) > 0 {
		f.DNS = cmp.Or(f.DNS, "none") // a branch gets no DNS line by default: wg-quick fails on one without resolvconf
	}
	f.DNS = cmp.Or(f.DNS, s.DNS)
	dns, _ := model.ParseDNS(f.DNS) // replicated values are not validated; omit invalid ones
	e := api.FileContents{
		For: clientkind.Of(f.Kind).Name, PublicKey: model.KeyString(f.ClusterKey), Endpoint: f.Endpoint,
		AllowedIPs: s.Routes.allowedIPs(f, own), FollowsNetworks: f.Routes != 0,
		Keepalive: deviceKeepalive, DNS: dns, MTU: cmp.Or(f.MTU, s.MTU), IPv4Only: f.IPv4Only,
	}
	if f.DNS == "" && s.Names.Inside {
		return withResolver(e, s.Inner, s.Names.Domain)
	}
	if f.DefaultDNS && s.OffersResolver(f, own) {
		e.DNS, e.InsideDNS, e.DefaultDNS = []string{s.innerIPv4().String()}, true, true
	}
	return e
}

// lacksResolver reports whether a file routes everything through the tunnel although nobody has chosen its resolvers.
// The device's own resolver is then often out of reach, as on a mobile network.
func (s Settings) lacksResolver(f model.DeviceFile, own []model.BranchNetwork) bool {
	chosen := f.DNS != "" || s.DNS != "" || s.Names.Inside
	return !chosen && len(own) == 0 && wgquick.RoutesEverything(s.Routes.allowedIPs(f, own))
}

// OffersResolver reports whether the settings call for [model.DeviceFile.DefaultDNS]. While the rules are closed they
// do not, because the gateways may refuse the device's queries.
func (s Settings) OffersResolver(f model.DeviceFile, own []model.BranchNetwork) bool {
	return s.Names.Forward && !s.Closed && s.innerIPv4().IsValid() && s.lacksResolver(f, own)
}

// innerIPv4 returns the gateways' IPv4 address for new devices; zero if there is none.
func (s Settings) innerIPv4() netip.Addr {
	if i := slices.IndexFunc(s.Inner, netip.Addr.Is4); i >= 0 {
		return s.Inner[i]
	}
	return netip.Addr{}
}

// Mark returns the value for [model.DeviceFile.Settings]: a hash of the cluster's DNS and MTU settings, as far as file
// f uses them. It returns 0 if f uses neither.
func (s Settings) Mark(f model.DeviceFile, own []model.BranchNetwork) uint64 {
	var used string
	if f.DNS == "" && len(own) == 0 {
		if used = s.DNS; used == "" && s.Names.Inside {
			used = "inside " + s.Names.Domain
		}
	}
	if f.MTU == 0 && s.MTU != 0 {
		used += fmt.Sprint(" MTU ", s.MTU)
	}
	if used == "" {
		return 0
	}
	h := fnv.New64a()
	h.Write([]byte(used))
	return h.Sum64() | 1
}

// Outdated reports whether a new file would have a different DNS or MTU line. It returns false for files that the
// cluster did not generate, and for a file that merely lacks the default resolver, which depends on the gateway that
// writes the file.
func (s Settings) Outdated(f model.DeviceFile, own []model.BranchNetwork) bool {
	if f.Client != nil || f.Imported || f.Endpoint == "" {
		return false
	}
	return f.Settings != s.Mark(f, own) || (f.DefaultDNS && !s.OffersResolver(f, own))
}

// BackupsOf returns the backup gateways of a file for the API.
func BackupsOf(f model.DeviceFile, gateways []model.Gateway) (all []api.BackupGateway) {
	for _, b := range f.Backups {
		for _, g := range gateways {
			if g.Node == b.Node {
				all = append(all, api.BackupGateway{
					Name: g.Name, PublicKey: model.KeyString(g.WireGuard), Endpoint: b.Endpoint,
				})
			}
		}
	}
	return all
}

// PublicEndpointOf returns the public name of the cluster with its port; "" if it has none.
func PublicEndpointOf(d model.DNS) string {
	if d.PublicName == "" {
		return ""
	}
	return net.JoinHostPort(d.PublicName, strconv.Itoa(int(d.PublicPort)))
}

// withResolver returns e with the cluster's name servers and a search domain added. The inner argument lists the
// gateways' addresses inside the tunnel. For each IP version, withResolver picks the first of these addresses that e
// routes into the tunnel. If e routes none of them, it picks the first address and adds a route to it.
func withResolver(e api.FileContents, inner []netip.Addr, domain string) api.FileContents {
	var chosen []netip.Addr
	for _, a := range inner {
		routed := len(e.AllowedIPs) == 0 ||
			slices.ContainsFunc(e.AllowedIPs, func(p netip.Prefix) bool { return p.Contains(a) })
		if routed && (a.Is4() || !e.IPv4Only) &&
			!slices.ContainsFunc(chosen, func(b netip.Addr) bool { return b.Is4() == a.Is4() }) {
			chosen = append(chosen, a)
		}
	}
	if len(chosen) == 0 && len(inner) > 0 {
		chosen = inner[:1]
		e.AllowedIPs = append(slices.Clip(e.AllowedIPs), netip.PrefixFrom(inner[0], inner[0].BitLen()))
	}
	for _, a := range chosen {
		e.DNS = append(e.DNS, a.String())
	}
	e.DNS, e.InsideDNS = append(e.DNS, domain), true
	return e
}

// DNSNotes returns the notes on a file's DNS line, or on its absence.
func (s Settings) DNSNotes(f model.DeviceFile, own []model.BranchNetwork) []api.Check {
	if len(s.FileContents(f, own).DNS) > 0 {
		if !clientkind.Of(f.Kind).RunsWGQuick {
			return nil
		}
		return []api.Check{{
			Name: api.NoteResolvconf, Result: api.OK,
			Text: "wg-quick needs the program resolvconf for the file's DNS line",
			Hint: "if the device has no resolvconf, install the package openresolv there, or delete that line",
		}}
	}
	// With the name server off, somebody has decided against it.
	if !s.Names.Forward || !s.lacksResolver(f, own) {
		return nil
	}
	why := "no resolver answers this gateway"
	hint := "set resolvers with `gatemesh dns set --resolvers`, and renew the file"
	if s.Closed {
		why, hint = "the rules deny the internet by default", "run `gatemesh dns set --inside on`, and renew the file"
	}
	return []api.Check{{
		Name: api.NoteNoDNS, Result: api.Warn, Hint: hint,
		Text: "the file names no resolver, because " + why + "; the device's own may be unreachable through the tunnel",
	}}
}
