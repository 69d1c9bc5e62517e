package configfile

import (
	"net/netip"
	"slices"

	"gatemesh/cluster/model"
	"gatemesh/node/api"
)

// fitForeignDevices takes out of a document's devices what only the exporting cluster can have: the addresses in that
// cluster's random IPv6 prefix, and the IDs of its users.
func (s *Service) fitForeignDevices(a *configRequest) error {
	if len(a.Config.Devices) == 0 {
		return nil
	}
	pool, err := s.store.Pool()
	if err != nil {
		return err
	}
	users := indexByName(a.Config.Users, userName)
	prefixes := pool.All()
	isForeign := func(text string) bool {
		addr, err := netip.ParseAddr(text)
		if err != nil || !addr.Is6() || !addr.IsPrivate() { // the plan reports invalid text
			return false
		}
		return !slices.ContainsFunc(prefixes, func(p netip.Prefix) bool { return p.Contains(addr) })
	}
	var readdressed []string
	a.Config.Devices = slices.Clone(a.Config.Devices)
	for i := range a.Config.Devices {
		d := &a.Config.Devices[i]
		if d.Exact || !slices.ContainsFunc(d.Addresses, isForeign) {
			continue
		}
		d.Addresses = slices.DeleteFunc(slices.Clone(d.Addresses), isForeign)
		readdressed = append(readdressed, d.Name)
		if d.Owner == nil {
			continue
		}
		known, err := s.store.Owner(d.Owner.ID) // also a removed person, so that no device passes to a namesake
		if err != nil {
			return err
		}
		if _, listed := users[d.Owner.Name]; listed && known.ID == "" {
			d.Owner = &api.Owner{Name: d.Owner.Name}
		}
	}
	if readdressed != nil {
		slices.SortFunc(readdressed, model.CompareNames)
		a.warnings = append(a.warnings, "the IPv6 addresses of these devices belong to another cluster, so they have ones in "+
			pool.ULA.String()+" instead: "+api.NameFew(readdressed))
	}
	return nil
}
