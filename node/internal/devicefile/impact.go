package devicefile

import (
	"cmp"
	"fmt"
	"reflect"
	"slices"

	"go4.org/netipx"

	"gatemesh/cluster/model"
	"gatemesh/node/api"
	"gatemesh/node/internal/rules"
)

// Impact is what a change would do to working devices.
type Impact struct {
	LoseDNS, LoseRoute, LoseFailover, NeedFile Affected
	MayLoseDNS, MayLoseLAN                     Affected // it depends on what the cluster does not know
	LoseEntry                                  Affected // sessions tell that, so ImpactOf leaves it zero
}

// Warnings returns one warning for each way in which devices are affected.
func (i Impact) Warnings() (all []api.ImpactWarning) {
	warn := func(a Affected, effect string) {
		if a.Count == 0 {
			return
		}
		names := slices.SortedFunc(slices.Values(a.Names), model.CompareNames)
		all = append(all, api.ImpactWarning{
			Text: fmt.Sprintf("%d working %s %s: %s",
				a.Count, api.ByNumber(a.Count, "device", "devices"), effect, api.NameFew(names)),
			Hint: a.Cause.Text + "; " + a.Cause.Hint,
		})
	}
	warn(i.LoseEntry, "would send to an address that no gateway holds")
	warn(i.LoseDNS, "would lose DNS")
	warn(i.LoseRoute, "would lose a route")
	warn(i.LoseFailover, "would lose failover")
	warn(i.NeedFile, "would need a new file")
	warn(i.MayLoseDNS, "may lose DNS")
	warn(i.MayLoseLAN, "may lose the local network")
	return all
}

// group is a set of devices that a change affects alike.
type group struct {
	before, after *model.DeviceRecord // the first device
	members       []Cohort
}

// ImpactOf compares the judgements of devices in s with those under other settings and rules. It judges one device of
// each class, and compiles the rules only for these devices.
func (s *State) ImpactOf(settings Settings, next rules.State, devices []Cohort) (impact Impact) {
	s.prepare()
	changesEntry := settings.Port != s.Port || PublicEndpointOf(settings.Names) != PublicEndpointOf(s.Names) ||
		!reflect.DeepEqual(settings.Gateways, s.Gateways)
	groups := s.groups(next, devices, changesEntry)
	keys := make([]model.Key, len(groups))
	for i, g := range groups {
		keys[i] = g.before.Key
	}
	after := NewState(settings, next.CompileFor(keys))
	for _, g := range groups {
		add := func(to *Affected, cause *Finding) {
			if cause != nil {
				to.Add(*cause, g.members...)
			}
		}
		was, is := s.accessOf(g.before), after.accessOf(g.after)
		add(&impact.LoseDNS, after.lostDNS(g.after, was, is))
		add(&impact.LoseRoute, after.lostRoute(g.after, was, is))
		add(&impact.MayLoseDNS, possiblyLostDNS(was, is))
		add(&impact.MayLoseLAN, possiblyLostLAN(s.tunnelledBranches(g.before), after.tunnelledBranches(g.after)))
		cause := newNeed(was.findings, is.findings)
		if changesEntry {
			cause = newNeed(s.Judge(g.before), after.Judge(g.after))
			add(&impact.LoseFailover, lostFailover(*g.before.File, s.Gateways, after.Gateways))
		}
		add(&impact.NeedFile, cmp.Or(cause, furtherMissingRoute(was, is)))
	}
	return impact
}

// groups divides devices by what the present and the next rules can tell about them, and by their files.
func (s *State) groups(next rules.State, devices []Cohort, byGateways bool) (all []*group) {
	type key struct {
		class
		next rules.Profile
		file *model.DeviceFile // only if byGateways is set
	}
	profiler := next.Profiler()
	changed := next.EditedDevices(s.rules.State)
	byKey := map[key]*group{}
	singly := byGateways || len(changed) > 0 || profiler.ReadsAddresses() || s.cache.profiler.ReadsAddresses()
	for part := range parts(devices, singly) {
		d := part[0]
		after := d
		if changed[d.Key] {
			after = &model.DeviceRecord{Device: next.Updated(d.Device), File: d.File}
		}
		k := key{class: classOf(d, s.cache.profiler), next: profiler.Of(&after.Device)}
		if byGateways {
			k.file = d.File
		}
		g := byKey[k]
		if g == nil {
			g = &group{before: d, after: after}
			byKey[k] = g
			all = append(all, g)
		}
		g.members = append(g.members, part)
	}
	return all
}

// find returns the first finding with a reason, or nil.
func find(findings []Finding, reason string) *Finding {
	if i := slices.IndexFunc(findings, func(f Finding) bool { return f.Reason == reason }); i >= 0 {
		return &findings[i]
	}
	return nil
}

// lostDNS returns why a device resolves fewer names in s than before; nil if it does not.
func (s *State) lostDNS(d *model.DeviceRecord, was, is *access) *Finding {
	const chooseHint = "`gatemesh cluster set device-dns ADDRESS` chooses a resolver"
	problem := find(is.findings, api.FileLacksDNS)
	switch {
	case problem != nil && is.names.lacksNamesOf(was.names):
		return problem
	case problem != nil && d.File.Client != nil && was.names.isEmpty() && find(was.findings, api.FileLacksDNS) == nil:
		return problem // our client gives up its host's resolver
	case was.ownDNS && !is.ownDNS && !is.names.resolves("") && !is.unknownDNS:
		return dnsFinding(chooseHint, "the device's own resolver may be out of reach behind a full tunnel")
	case !is.names.lacksNamesOf(was.names):
		return nil
	case was.names.published != "" && was.names.published != is.names.published:
		return dnsFinding("change the programs that use these names",
			"the names in %s would no longer resolve", was.names.published)
	case s.chosenDNS(&d.Device, *d.File) == noDNS || !s.hasResolver():
		return dnsFinding(chooseHint, "the device would use the resolver of its own network")
	}
	return dnsFinding(refusedHint, "the rules allow neither the internet nor the resolver of some names")
}

// possiblyLostDNS returns why a device may resolve fewer names than before; nil if there is no such reason.
func possiblyLostDNS(was, is *access) *Finding {
	switch {
	case was.unknownDNS && was.publicDNS && is.unknownDNS && !is.publicDNS:
		return dnsFinding("check that a rule allows the resolver in the device's file",
			"the cluster does not know the device's resolver, and resolvers on the internet would be denied")
	case is.lockedDNS && !was.lockedDNS:
		return &lockedDNS
	}
	return nil
}

// tunnelledBranches returns the addresses of branches that our client sends into the tunnel even while it stands in
// that branch, and for which the rules then limit the ports.
func (s *State) tunnelledBranches(d *model.DeviceRecord) *netipx.IPSet {
	isStationary := slices.ContainsFunc(s.Stationary, d.Tags.Has)
	routes := s.accessOf(d).routes
	if d.File.Client == nil || len(d.Networks) > 0 || isStationary || s.rules.Devices != model.Deny {
		return union()
	}
	allowed := intersection(union(s.rules.AllowedInBranches()(&d.Device)), union(s.rules.BranchPrefixes()))
	return intersection(allowed, cmp.Or(routes, allowed))
}

// possiblyLostLAN compares two results of tunnelledBranches. It returns nil unless addresses were added.
func possiblyLostLAN(was, is *netipx.IPSet) *Finding {
	added := difference(is, was).Prefixes()
	if len(added) == 0 {
		return nil
	}
	return &Finding{
		Text: "our client would reach " + nameFew(added) + " only through the tunnel, even inside that branch",
		Hint: "for devices that stand in a branch, run `gatemesh cluster set client-stationary TAG`",
	}
}

// lostRoute returns which allowed destination our client would no longer route in s; nil if there is none.
func (s *State) lostRoute(d *model.DeviceRecord, was, is *access) *Finding {
	if was.routes == nil || is.routes == nil || was.routes.Equal(is.routes) {
		return nil
	}
	dropped := difference(difference(was.routes, is.routes), s.Routes.Omitted(*d.File, d.Networks))
	lost := s.allowedIn(&d.Device, dropped, s.rules.Links)
	if len(lost) == 0 {
		return nil
	}
	return &Finding{
		Text: nameFew(lost) + " would no longer be routed into the tunnel",
		Hint: "to keep a destination, add it to the setting device-allowed-ips",
	}
}

// lostFailover returns a finding if a file leads to several gateways only before a change; otherwise nil.
func lostFailover(f model.DeviceFile, before, after Gateways) *Finding {
	switch {
	case !before.failsOver(f) || after.failsOver(f):
		return nil
	case len(after) < 2:
		return &Finding{Text: "one gateway remains", Hint: "`gatemesh token create` prints the command that adds another"}
	}
	return &Finding{Text: "the file would lead to one gateway at most", Hint: RenewHint}
}

// newNeed returns a reason for a new file that the device did not have before; nil if there is none.
func newNeed(was, is []Finding) *Finding {
	for _, f := range is {
		if f.NewFile && !slices.ContainsFunc(was, func(old Finding) bool { return old.NewFile && old.Reason == f.Reason }) {
			return &f
		}
	}
	return nil
}

// furtherMissingRoute returns the finding of a file that lacked routes before, and now lacks more; otherwise nil.
func furtherMissingRoute(was, is *access) *Finding {
	if was.missing == nil || is.missing == nil || len(difference(is.missing, was.missing).Ranges()) == 0 {
		return nil
	}
	return find(is.findings, api.FileLacksRoute)
}
