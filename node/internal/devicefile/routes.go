package devicefile

import (
	"crypto/sha256"
	"encoding/binary"
	"net/netip"
	"slices"

	"go4.org/netipx"

	"gatemesh/cluster/model"
	"gatemesh/internal/prefixmap"
)

// Routes holds the routes that the keyword "cluster" expands to in a device's allowed IPs. Its methods decide which
// destinations a configuration file routes into the tunnel.
type Routes struct {
	Pool     []netip.Prefix
	Networks []netip.Prefix // networks behind gateways and devices, without default routes
	Ranges   model.Ranges   // address ranges of the pool and the networks
	Gateways []netip.Addr   // the addresses that devices send to

	// hash identifies the routes. It starts as the hash of the routes without branches, and the hash of each branch
	// prefix is added to it, oldest first. A file stores the sum from the time when it was written. Finding that value
	// among the partial sums shows which branches were added since.
	hash     uint64
	branches []netip.Prefix // oldest first; omits those covered by an older route
	earlier  map[uint64]int // maps each past value of the hash field to len(branches) at that time

	Setting        []netip.Prefix // the prefixes in the setting device-allowed-ips
	SettingCluster bool           // device-allowed-ips contains "cluster"
}

// AddBranches appends the branch prefixes, oldest first, to r.networks and computes the hashes.
func (r *Routes) AddBranches(prefixes []netip.Prefix) {
	r.hash = hashPrefixes(r.allowedIPs(model.DeviceFile{AllowCluster: true}, nil))
	r.earlier = map[uint64]int{r.hash: 0}
	var routed prefixmap.Set
	for _, p := range r.Networks {
		routed.Insert(p)
	}
	for _, p := range prefixes {
		if !routed.Covers(p) {
			routed.Insert(p)
			r.branches, r.hash = append(r.branches, p), r.hash+hashPrefixes([]netip.Prefix{p})<<1
			r.earlier[r.hash] = len(r.branches)
		}
	}
	r.Networks = append(r.Networks, r.branches...)
}

// chosen returns a file's destinations. They come from the file's options, or else from the cluster setting. The own
// argument lists the networks behind the device. By default a branch gets the cluster's routes and no default route.
func (r Routes) chosen(f model.DeviceFile, own []model.BranchNetwork) (prefixes []netip.Prefix, withCluster bool) {
	switch {
	case f.AllowCluster || len(f.AllowedIPs) > 0:
		return f.AllowedIPs, f.AllowCluster
	case len(own) > 0:
		return slices.DeleteFunc(slices.Clone(r.Setting), model.IsDefaultRoute), true
	}
	return r.Setting, r.SettingCluster
}

// allowedIPs returns the AllowedIPs of a file; empty means all destinations.
//
// A default route is never split. wg-quick, NetworkManager and OpenWrt treat a default route specially: local routes
// take priority over it, and the tunnel's own datagrams bypass it. wg-quick does neither for the parts of a split
// route. Datagrams for a gateway that joins later would then be routed into the tunnel itself.
func (r Routes) allowedIPs(f model.DeviceFile, own []model.BranchNetwork) []netip.Prefix {
	chosen, withCluster := r.chosen(f, own)
	if !withCluster && len(own) == 0 {
		return chosen
	}
	if withCluster {
		chosen = slices.Concat(chosen, r.Networks, r.Pool)
	}
	var inside netipx.IPSetBuilder
	for _, p := range chosen {
		inside.AddPrefix(p)
	}
	inside.RemoveSet(r.Omitted(f, own))
	for _, p := range chosen {
		if model.IsDefaultRoute(p) {
			inside.AddPrefix(p)
		}
	}
	left := setOf(&inside).Prefixes()
	if !slices.ContainsFunc(left, func(p netip.Prefix) bool { return p.Addr().Is4() || !f.IPv4Only }) {
		return r.Pool // an empty list would mean all destinations
	}
	return left
}

// Omitted returns what a file that follows the networks does not route: the networks behind the device, and the
// addresses that devices send to.
func (r Routes) Omitted(f model.DeviceFile, own []model.BranchNetwork) *netipx.IPSet {
	var outside netipx.IPSetBuilder
	unusable := func(p netip.Prefix) bool { // an import may have left branch prefixes that lie within the pool
		return slices.ContainsFunc(r.Pool, func(q netip.Prefix) bool { return model.Covers(q, p) })
	}
	for _, p := range slices.DeleteFunc(r.behind(own), unusable) {
		outside.AddPrefix(p)
	}
	endpoint, _ := ParseEndpoint(f.Endpoint)
	for _, a := range append([]netip.Addr{endpoint}, r.Gateways...) {
		if a.IsValid() && !slices.ContainsFunc(r.Pool, func(p netip.Prefix) bool { return p.Contains(a) }) {
			outside.Add(a)
		}
	}
	return setOf(&outside)
}

// Local returns the prefixes that the hosts behind a device use on their LAN.
func (r Routes) Local(own []model.BranchNetwork) (all []netip.Prefix) {
	var unmapped []netip.Prefix
	for _, n := range own {
		if n.LAN.IsValid() {
			all = append(all, n.LAN)
		} else if !model.IsDefaultRoute(n.Prefix) { // an import may have left a default route among the networks
			unmapped = append(unmapped, n.Prefix)
		}
	}
	return append(all, r.Ranges.Remaining(unmapped)...)
}

// behind returns all prefixes of the hosts behind a device: their LAN prefixes and, for a mapped LAN, its prefix in the
// cluster.
func (r Routes) behind(own []model.BranchNetwork) []netip.Prefix {
	mapped := slices.DeleteFunc(slices.Clone(own), func(n model.BranchNetwork) bool { return !n.LAN.IsValid() })
	return append(r.Local(own), r.Ranges.Remaining(model.BranchPrefixesOf(mapped))...)
}

// setOf returns the set that b has built.
func setOf(b *netipx.IPSetBuilder) *netipx.IPSet {
	set, _ := b.IPSet() // the error only reports invalid prefixes, which are omitted
	return set
}

// Mark returns the hash of the current routes for [model.DeviceFile.Routes].
func (r Routes) Mark(f model.DeviceFile, own []model.BranchNetwork) uint64 {
	switch _, withCluster := r.chosen(f, own); {
	case withCluster:
		return r.hash + r.ownHash(own)<<1
	case len(own) > 0:
		return r.ownHash(own)
	}
	return 0
}

// SettingMark returns the value for [model.DeviceFile.RouteSetting].
func (r Routes) SettingMark(f model.DeviceFile) uint64 {
	switch {
	case f.AllowCluster || len(f.AllowedIPs) > 0, len(r.Setting) == 0 && !r.SettingCluster:
		return 0
	case r.SettingCluster:
		return hashPrefixes(r.Setting) + 2
	}
	return hashPrefixes(r.Setting)
}

// WithSettingOf returns the routes with the value that device-allowed-ips had when a file was written. It tries the
// present value, the empty value, and the present value without the entries that contain the address. If none fits, it
// returns r and false.
func (r Routes) WithSettingOf(f model.DeviceFile, a netip.Addr) (Routes, bool) {
	empty, without := r, r
	empty.Setting, empty.SettingCluster = nil, false
	without.Setting = slices.DeleteFunc(slices.Clone(r.Setting), func(p netip.Prefix) bool { return p.Contains(a) })
	for _, earlier := range []Routes{r, empty, without} {
		if earlier.SettingMark(f) == f.RouteSetting {
			return earlier, true
		}
	}
	return r, false
}

// ownHash hashes the prefixes that a file omits because they are behind the device.
func (r Routes) ownHash(own []model.BranchNetwork) uint64 {
	return hashPrefixes(r.behind(own))
}

// Outdated reports whether a new file would have different routes because networks have changed. A newly added branch
// makes the file outdated only if the device needs a route to it.
func (r Routes) Outdated(f model.DeviceFile, own []model.BranchNetwork, needs func(branch netip.Prefix) bool) bool {
	if f.Client != nil { // a gatemesh client updates its configuration itself
		return false
	}
	if f.Routes != 0 {
		ownHash := r.ownHash(own)
		had, known := r.earlier[f.Routes-ownHash<<1]
		if !known {
			return f.Routes != ownHash
		}
		return slices.ContainsFunc(r.branches[had:], func(p netip.Prefix) bool {
			covers := func(q netip.Prefix) bool { return model.Covers(q, p) }
			return (p.Addr().Is4() || !f.IPv4Only) && needs(p) && !slices.ContainsFunc(f.AllowedIPs, covers)
		})
	}
	if len(own) == 0 || f.Endpoint == "" {
		return false
	}
	// The file has no hash of its routes: it was written before the device became a branch, or by another server. It is
	// outdated if it routes the device's own networks into the tunnel.
	overlapsOwn := func(p netip.Prefix) bool { return slices.ContainsFunc(r.behind(own), p.Overlaps) }
	return len(f.AllowedIPs) == 0 || slices.ContainsFunc(f.AllowedIPs, overlapsOwn)
}

// Lacks reports whether a file has no route to an address, although a new file would have one. known is false if the
// networks have changed in a way that does not tell.
func (r Routes) Lacks(f model.DeviceFile, own []model.BranchNetwork, a netip.Addr) (lacks, known bool) {
	contains := func(p netip.Prefix) bool { return p.Contains(a) }
	none := func(netip.Prefix) bool { return false }
	chosen, _ := r.chosen(f, own)
	if !r.Outdated(f, own, contains) || slices.ContainsFunc(slices.Concat(chosen, r.Pool), contains) {
		return false, true
	}
	if !r.Outdated(f, own, none) { // only branches were added
		return true, true
	}
	before := r
	before.Networks = slices.DeleteFunc(slices.Clone(r.Networks[:len(r.Networks)-len(r.branches)]), contains)
	before.branches = nil
	before.AddBranches(r.branches)
	lacks = !before.Outdated(f, own, none)
	return lacks, lacks
}

// hashPrefixes returns a hash of prefixes. The hash is odd, so that clusterRoutes.mark never returns 0 for it.
func hashPrefixes(prefixes []netip.Prefix) uint64 {
	var b []byte
	for _, p := range prefixes {
		b = append(p.AppendTo(b), ' ')
	}
	sum := sha256.Sum256(b) // not FNV: these hashes are added up, and sums of FNV hashes collide for similar prefixes
	return binary.BigEndian.Uint64(sum[:]) | 1
}

// WithinWider returns the prefixes of the pool and the networks that lie within a wider route among the given routes. A
// client keeps these prefixes in the tunnel when it gives the default route back to its host, or leaves a part of a
// wide route to its LAN.
func (r Routes) WithinWider(routes []netip.Prefix) (all []netip.Prefix) {
	for _, p := range slices.Concat(r.Pool, r.Networks) {
		covers := func(route netip.Prefix) bool { return route.Bits() < p.Bits() && route.Contains(p.Addr()) }
		if slices.ContainsFunc(routes, covers) {
			all = append(all, p)
		}
	}
	return all
}
