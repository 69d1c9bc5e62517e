package dns

import (
	"net"
	"net/netip"
	"net/url"
	"slices"
	"strings"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/node/internal/directory"
)

// Asker is what the answers depend on in the configuration of a device. The zero value stands for an unknown device.
type Asker struct {
	File model.DeviceFile
	// Line holds the entries of the DNS line: of our client's configuration, or else of the file. It may lack the
	// addresses.
	Line []string
}

func (s *Server) asker(from netip.Addr) Asker {
	if s.cfg.Asker == nil {
		return Asker{}
	}
	return s.cfg.Asker(from)
}

// RequiredNames returns the names that devices look up to connect or to log in, each with a description for messages.
// The names are in lower case and end in a dot.
func RequiredNames(state *cluster.State) map[string]string {
	names := map[string]string{}
	add := func(host, what string) {
		if domain, err := model.ParseDomain(host); err == nil { // otherwise it is empty, or an address
			names[domain+"."] = what
		}
	}
	pages, _ := model.ParseAdminNames(state.AdminSetting(model.SettingAdminNames)) // an invalid value counts as unset
	for _, name := range pages {
		add(strings.TrimPrefix(name, "*."), "a name of the web page")
	}
	for _, page := range directory.LoginURLs(state.OpaqueSetting(model.SettingOIDC).Settings) {
		add(hostOfURL(page), "a name of the OpenID provider")
	}
	balancers, _ := model.ParseBalancers(state.AdminSetting(model.SettingClientBalancers))
	for _, b := range balancers {
		add(hostOfEndpoint(b.Endpoint), "the name of a load balancer")
	}
	for _, g := range cluster.WithoutLeft(state.Gateways()) {
		add(hostOfURL(g.Admin), "a name of the web page")
		add(hostOfURL(g.AdminURL), "a name of the web page")
		add(hostOfEndpoint(g.TCP), "the public name of gateway "+g.Name)
		add(hostOfEndpoint(g.Public), "the public name of gateway "+g.Name)
	}
	add(state.DNS(nil).PublicName, "the cluster's public name")
	return names
}

// hostOfURL returns "" for an invalid URL.
func hostOfURL(text string) string {
	u, err := url.Parse(text)
	if err != nil {
		return ""
	}
	return u.Hostname()
}

// hostOfEndpoint returns "" unless the endpoint is HOST:PORT.
func hostOfEndpoint(endpoint string) string {
	host, _, _ := net.SplitHostPort(endpoint)
	return host
}

// IsRequired reports whether the device at an address looks a name up to connect or to log in. The answer for such a name
// is never replaced, because the tunnel would then swallow its own endpoint. The names are those of [RequiredNames], and
// the endpoints in the device's file. The name is in lower case and ends in a dot. The address may be zero. IsRequired
// reads only memory.
func (s *Server) IsRequired(from netip.Addr, name string) bool {
	if s.view.Load().required[name] != "" {
		return true
	}
	leadsThere := func(endpoint string) bool {
		return strings.EqualFold(strings.TrimSuffix(hostOfEndpoint(endpoint), "."), strings.TrimSuffix(name, "."))
	}
	f := s.asker(from).File
	return leadsThere(f.Endpoint) ||
		slices.ContainsFunc(f.Backups, func(b model.BackupGateway) bool { return leadsThere(b.Endpoint) })
}
