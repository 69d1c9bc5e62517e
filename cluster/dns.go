package cluster

import (
	"cmp"
	"net/netip"

	"gatemesh/cluster/model"
)

const defaultDevicePort = 51820

// DNS returns the name server settings as they would be after the given changes, which may be nil. Settings are not
// validated during replication, so an invalid value counts as unset.
func (s *configReader) DNS(changes map[string][]byte) (d model.DNS) {
	c := s.config.Load()
	value := func(name string) string {
		if v, ok := changes[name]; ok {
			return string(v)
		}
		return c.adminSetting(name)
	}
	domain, _ := model.ParseDomain(value(model.SettingDNSDomain))
	mode := cmp.Or(value(model.SettingDNS), model.DNSForward)
	d.Inside = mode == model.DNSOn
	d.Forward = mode == model.DNSForward
	d.Domain = cmp.Or(domain, model.DefaultDNSDomain)
	d.Resolvers, _ = model.ParseResolvers(value(model.SettingDNSResolvers))
	d.PublicName, d.PublicPort, _ = model.ParsePublicName(value(model.SettingDNSPublicName))
	port, _ := model.ParsePort(value(model.SettingGatewayPort))
	d.PublicPort = cmp.Or(d.PublicPort, port, defaultDevicePort)
	return d
}

// InnerAddresses returns the addresses that every gateway has inside the tunnel. The addresses that new devices use
// come first.
func (p Pool) InnerAddresses() (all []netip.Addr) {
	seen := map[netip.Addr]bool{}
	for _, prefix := range p.All() {
		for _, own := range p.Gateway(prefix) {
			if !seen[own.Addr()] {
				seen[own.Addr()], all = true, append(all, own.Addr())
			}
		}
	}
	return all
}
