package service

import (
	"cmp"
	"crypto/sha256"
	"encoding/binary"
	"net/netip"
	"slices"

	"github.com/gaissmai/bart"
	"go4.org/netipx"

	"gatemesh/cluster"
)

// clusterRoutes is what the word "cluster" stands for among the allowed IPs of a device's file. Its methods decide which
// destinations a file sends into the tunnel.
type clusterRoutes struct {
	pool     []netip.Prefix
	networks []netip.Prefix // behind gateways and devices, without default routes
	ranges   cluster.Ranges // of pool and networks
	gateways []netip.Addr   // to which devices send their datagrams

	// The hash of the routes is a sum, to which each of branches adds. So it tells which branches are younger than a file.
	hash     uint64
	branches []netip.Prefix // the oldest first, without those that an older route covers
	earlier  map[uint64]int // how many of branches had been added, by the hash at that time

	setting        []netip.Prefix // device-allowed-ips
	settingCluster bool           // and whether it has the word
}

// clusterRoutes returns the routes as they will be once a branch with the coming networks has been added.
func (s *Service) clusterRoutes(gateways fileGateways, coming ...netip.Prefix) (r clusterRoutes, err error) {
	pool, err1 := s.store.PoolInUse()
	networks, err2 := s.store.NetworksWithoutRoutes()
	setting, err3 := s.store.AdminSetting(cluster.SettingDeviceAllowedIPs)
	summaryText, err4 := s.store.AdminSetting(cluster.SettingBranchSummary)
	summary, _ := cluster.ParseBranchSummary(summaryText) // both were checked when they were set
	r.setting, r.settingCluster, _ = cluster.ParseAllowedIPs(setting)
	for _, n := range networks {
		r.networks = append(r.networks, n.Prefixes...)
	}
	for _, g := range gateways {
		r.gateways = append(append(r.gateways, g.ip), g.Virtual...)
	}
	usable, reserved := s.store.BranchPrefixes()
	branches := slices.Concat(usable, coming)
	r.pool, r.networks = pool.All(), slices.DeleteFunc(r.networks, cluster.IsDefaultRoute)
	r.ranges = cluster.NewRanges(r.pool, r.networks, branches, reserved)
	r.networks = append(r.networks, summary...)
	r.addBranches(branches)
	return r, cmp.Or(err1, err2, err3, err4)
}

// addBranches completes networks with the prefixes of branches, the oldest first, and computes the hashes.
func (r *clusterRoutes) addBranches(prefixes []netip.Prefix) {
	r.hash = hashPrefixes(r.allowedIPs(cluster.DeviceFile{AllowCluster: true}, nil))
	r.earlier = map[uint64]int{r.hash: 0}
	var routed bart.Lite
	for _, p := range r.networks {
		routed.Insert(p)
	}
	for _, p := range prefixes {
		if !routed.LookupPrefix(p) {
			routed.Insert(p)
			r.branches, r.hash = append(r.branches, p), r.hash+hashPrefixes([]netip.Prefix{p})<<1
			r.earlier[r.hash] = len(r.branches)
		}
	}
	r.networks = append(r.networks, r.branches...)
}

// chosen returns the destinations of a file by its options, else by the setting. own is the networks behind the device.
// A branch gets the cluster unasked, and never the whole internet.
func (r clusterRoutes) chosen(f cluster.DeviceFile, own []cluster.BranchNetwork) (prefixes []netip.Prefix, withCluster bool) {
	switch {
	case f.AllowCluster || len(f.AllowedIPs) > 0:
		return f.AllowedIPs, f.AllowCluster
	case len(own) > 0:
		return slices.DeleteFunc(slices.Clone(r.setting), cluster.IsDefaultRoute), true
	}
	return r.setting, r.settingCluster
}

// allowedIPs returns the line AllowedIPs of a file; none: all destinations.
//
// A default route stays whole. wg-quick, NetworkManager and OpenWrt let the device's own routes go before it and keep the
// tunnel's datagrams out of it. With pieces of it wg-quick does neither, and a gateway that joins later would be
// sought inside the tunnel.
func (r clusterRoutes) allowedIPs(f cluster.DeviceFile, own []cluster.BranchNetwork) []netip.Prefix {
	chosen, withCluster := r.chosen(f, own)
	if !withCluster && len(own) == 0 {
		return chosen
	}
	if withCluster {
		chosen = slices.Concat(chosen, r.networks, r.pool)
	}
	var outside, inside netipx.IPSetBuilder
	unusable := func(p netip.Prefix) bool { // an import may have left such
		return slices.ContainsFunc(r.pool, func(q netip.Prefix) bool { return cluster.Covers(q, p) })
	}
	for _, p := range slices.DeleteFunc(r.behind(own), unusable) {
		outside.AddPrefix(p)
	}
	endpoint, _ := parseEndpoint(f.Endpoint)
	for _, a := range append([]netip.Addr{endpoint}, r.gateways...) {
		if a.IsValid() && !slices.ContainsFunc(r.pool, func(p netip.Prefix) bool { return p.Contains(a) }) {
			outside.Add(a)
		}
	}
	for _, p := range chosen {
		inside.AddPrefix(p)
	}
	inside.RemoveSet(setOf(&outside))
	for _, p := range chosen {
		if cluster.IsDefaultRoute(p) {
			inside.AddPrefix(p)
		}
	}
	left := setOf(&inside).Prefixes()
	if !slices.ContainsFunc(left, func(p netip.Prefix) bool { return p.Addr().Is4() || !f.IPv4Only }) {
		return r.pool // an empty line would mean all
	}
	return left
}

// local returns the addresses that the hosts behind a device have.
func (r clusterRoutes) local(own []cluster.BranchNetwork) (all []netip.Prefix) {
	var unmapped []netip.Prefix
	for _, n := range own {
		if n.LAN.IsValid() {
			all = append(all, n.LAN)
		} else if !cluster.IsDefaultRoute(n.Prefix) { // an import may have left one
			unmapped = append(unmapped, n.Prefix)
		}
	}
	return append(all, r.ranges.Remaining(unmapped)...)
}

// behind returns local, and the addresses to which these are mapped.
func (r clusterRoutes) behind(own []cluster.BranchNetwork) []netip.Prefix {
	mapped := slices.DeleteFunc(slices.Clone(own), func(n cluster.BranchNetwork) bool { return !n.LAN.IsValid() })
	return append(r.local(own), r.ranges.Remaining(cluster.BranchPrefixesOf(mapped))...)
}

func setOf(b *netipx.IPSetBuilder) *netipx.IPSet {
	set, _ := b.IPSet() // the error is about invalid prefixes, which it has left out
	return set
}

// mark returns [cluster.DeviceFile.Routes] for a file that is written now.
func (r clusterRoutes) mark(f cluster.DeviceFile, own []cluster.BranchNetwork) uint64 {
	switch _, withCluster := r.chosen(f, own); {
	case withCluster:
		return r.hash + r.ownHash(own)<<1
	case len(own) > 0:
		return r.ownHash(own)
	}
	return 0
}

// ownHash changes with what a file leaves out because it lies behind the device.
func (r clusterRoutes) ownHash(own []cluster.BranchNetwork) uint64 {
	return hashPrefixes(r.behind(own))
}

// outdated reports whether networks have changed since a file was written, so that a new one would have other routes. A branch
// that was added since counts only if the device needs a route to it.
func (r clusterRoutes) outdated(f cluster.DeviceFile, own []cluster.BranchNetwork, needs func(branch netip.Prefix) bool) bool {
	if f.Client != nil { // it follows the cluster
		return false
	}
	if f.Routes != 0 {
		ownHash := r.ownHash(own)
		had, known := r.earlier[f.Routes-ownHash<<1]
		if !known {
			return f.Routes != ownHash
		}
		return slices.ContainsFunc(r.branches[had:], func(p netip.Prefix) bool {
			covers := func(q netip.Prefix) bool { return cluster.Covers(q, p) }
			return (p.Addr().Is4() || !f.IPv4Only) && needs(p) && !slices.ContainsFunc(f.AllowedIPs, covers)
		})
	}
	if len(own) == 0 || f.Endpoint == "" {
		return false
	}
	// It was written before the device became a branch, or by another server.
	overlapsOwn := func(p netip.Prefix) bool { return slices.ContainsFunc(r.behind(own), p.Overlaps) }
	return len(f.AllowedIPs) == 0 || slices.ContainsFunc(f.AllowedIPs, overlapsOwn)
}

// hashPrefixes is odd, so a mark is never 0.
func hashPrefixes(prefixes []netip.Prefix) uint64 {
	var b []byte
	for _, p := range prefixes {
		b = append(p.AppendTo(b), ' ')
	}
	sum := sha256.Sum256(b) // sums of FNV hashes of similar prefixes collide
	return binary.BigEndian.Uint64(sum[:]) | 1
}
