package dns

import (
	"bytes"
	"cmp"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"sync"

	"github.com/miekg/dns"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/internal/keyed"
)

// label converts a device or gateway name to a single DNS label. Dots are replaced; otherwise a user could impersonate
// a name such as www.example.org below the search domain.
func label(name string) string {
	return strings.Map(func(r rune) rune {
		if (r >= 'a' && r <= 'z') || (r >= '0' && r <= '9') {
			return r
		}
		return '-'
	}, strings.ToLower(name[:min(len(name), model.MaxName)]))
}

// reserved lists the labels that operating systems look up to find a proxy, a router or the local host. A device gets
// such a label only from an administrator.
var reserved = []string{"wpad", "isatap", "autodiscover", "autoconfig", "localhost"}

// host is a device or a gateway.
type host struct {
	label     string
	addresses []netip.Addr
	rank      rank
	created   int64     // Unix milliseconds
	id        model.Key // device key, or gateway ID padded with zeros
}

type rank uint8

const (
	gatewayRank rank = iota
	adminRank        // a device whose name an administrator has given
	personRank       // a device that a user owns, or that an operator has named
	deviceRank       // a device that has named itself
)

// compareHosts orders hosts that claim the same label; the first wins. The order is the same on every gateway.
func compareHosts(a, b *host) int {
	return cmp.Or(cmp.Compare(a.rank, b.rank), cmp.Compare(a.created, b.created), bytes.Compare(a.id[:], b.id[:]))
}

// deviceHost returns nil for a device that has no name in the DNS.
func deviceHost(d model.Device) *host {
	h := &host{label: label(d.Name), addresses: d.Addresses, rank: adminRank, created: d.Created.UnixMilli(), id: d.Key}
	if d.NamedBy == cluster.NamedByDevice {
		h.rank = deviceRank
	} else if d.NamedBy == cluster.NamedByPerson || d.OwnerID != "" {
		h.rank = personRank
	}
	if h.label == "" || d.Enrolment.Pending || (h.rank > adminRank && slices.Contains(reserved, h.label)) {
		return nil
	}
	return h
}

// gatewayHost returns nil for a gateway that has not published its name yet.
func gatewayHost(g model.Gateway) *host {
	h := &host{label: label(g.Name), rank: gatewayRank, id: gatewayID(g.Node)}
	for _, at := range g.Mesh {
		if a := at.Addr().Unmap(); a.IsGlobalUnicast() {
			h.addresses = append(h.addresses, a)
		}
	}
	if h.label == "" {
		return nil
	}
	return h
}

func gatewayID(n gateway.ID) (id model.Key) {
	copy(id[:], n[:])
	return id
}

// hosts indexes devices and gateways by label and by address, using about 400 bytes per host. The zero value is empty.
type hosts struct {
	mu        sync.RWMutex // held for one host's lookup or update at a time
	byID      keyed.Map[model.Key, *host]
	byLabel   claims[string]
	byAddress claims[netip.Addr]
}

// claims maps a label or address to the hosts that claim it, in the order of compareHosts.
type claims[K comparable] struct{ keyed.Map[K, []*host] }

func (c *claims[K]) add(key K, h *host) {
	i, _ := slices.BinarySearchFunc(c.Get(key), h, compareHosts)
	c.Put(key, slices.Insert(c.Get(key), i, h))
}

func (c *claims[K]) remove(key K, h *host) {
	rest := slices.DeleteFunc(c.Get(key), func(o *host) bool { return o == h })
	if len(rest) == 0 {
		c.Delete(key)
		return
	}
	c.Put(key, rest)
}

// set replaces the host that has the given ID. If h is nil, the host is removed.
func (x *hosts) set(id model.Key, h *host) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if old := x.byID.Get(id); old != nil {
		x.byID.Delete(id)
		x.byLabel.remove(old.label, old)
		for _, a := range old.addresses {
			x.byAddress.remove(a, old)
		}
	}
	if h != nil {
		x.byID.Put(id, h)
		x.byLabel.add(h.label, h)
		for _, a := range h.addresses {
			x.byAddress.add(a, h)
		}
	}
}

// named returns the host that has a label, or nil.
func (x *hosts) named(label string) *host {
	x.mu.RLock()
	defer x.mu.RUnlock()
	if all := x.byLabel.Get(label); len(all) > 0 {
		return all[0]
	}
	return nil
}

// at returns the label of the host with address a. It returns "" if there is no such host, or if another host has won
// that label.
func (x *hosts) at(a netip.Addr) string {
	x.mu.RLock()
	defer x.mu.RUnlock()
	for _, h := range x.byAddress.Get(a) {
		if x.byLabel.Get(h.label)[0] == h {
			return h.label
		}
	}
	return ""
}

// haveSameHost reports whether one host has both addresses.
func (x *hosts) haveSameHost(a, b netip.Addr) bool {
	x.mu.RLock()
	defer x.mu.RUnlock()
	return slices.ContainsFunc(x.byAddress.Get(a), func(h *host) bool { return slices.Contains(h.addresses, b) })
}

// insideZone holds the names for which the inside server is authoritative. The domain name itself resolves to the
// inside server, unless the domain is shared with a configured resolver.
type insideZone struct {
	domain string
	public string // the cluster's public name, excluded even if within domain; "": none
	inner  []netip.Addr
	pool   []netip.Prefix
	shared []string // domains, at or below the cluster's, that also have configured resolvers
	hosts  *hosts

	delegated []string         // reverse zones that have configured resolvers, and are left to them
	hides     func(*host) bool // reports whether a host has no name; nil: all have
}

// reverseDomains returns the resolver domains that are reverse zones.
func reverseDomains(d model.DNS) (domains []string) {
	for _, r := range d.Resolvers {
		if domain := r.Domain + "."; within(domain, reverse4) || within(domain, reverse6) {
			domains = append(domains, domain)
		}
	}
	return domains
}

func (z *insideZone) isDelegated(name string) bool {
	return slices.ContainsFunc(z.delegated, func(domain string) bool { return within(name, domain) })
}

// sharedDomains returns the resolver domains that are within the cluster's domain.
func sharedDomains(d model.DNS) (domains []string) {
	for _, r := range d.Resolvers {
		if within(r.Domain+".", d.Domain+".") {
			domains = append(domains, r.Domain+".")
		}
	}
	return domains
}

func (z *insideZone) isShared(name string) bool {
	return slices.ContainsFunc(z.shared, func(domain string) bool { return within(name, domain) })
}

// hostNamed returns the host for a name within the domain, or nil. Where the domain is shared with a configured
// resolver, it returns only hosts that an administrator has named, because another device could impersonate one of the
// company's servers.
func (z *insideZone) hostNamed(name string) *host {
	h := z.hosts.named(strings.TrimSuffix(name, "."+z.domain))
	if h == nil || (h.rank > adminRank && z.isShared(name)) || (z.hides != nil && z.hides(h)) {
		return nil
	}
	return h
}

// answer returns the authoritative answer, or nil for a name outside the zone.
func (z *insideZone) answer(r *request) *dns.Msg {
	asked := r.Question[0].Name
	switch {
	case r.name == z.public, z.isShared(r.name) && z.hostNamed(r.name) == nil:
		return nil
	case r.name == z.domain:
		return r.authoritative(z.domain,
			append(addressRecords(asked, z.inner), soa(asked), &dns.NS{Hdr: r.owner(dns.TypeNS), Ns: z.domain}))
	case within(r.name, z.domain):
		h := z.hostNamed(r.name)
		if h == nil {
			return r.authoritative(z.domain, nil)
		}
		m := r.authoritative(z.domain, addressRecords(asked, h.addresses))
		m.Rcode = dns.RcodeSuccess // even if the host has no addresses
		return m
	}
	return z.answerReverse(r)
}

// answerReverse is like answer, for a name outside the domain.
func (z *insideZone) answerReverse(r *request) *dns.Msg {
	p := parseReverse(r.name)
	if !p.IsValid() || z.isDelegated(r.name) {
		return nil
	}
	i := slices.IndexFunc(z.pool, func(pool netip.Prefix) bool { return model.Covers(pool, p) })
	zone := r.name
	if i >= 0 {
		zone = reverseZone(r.name, p, z.pool[i])
	}
	if target := z.nameAt(p); target != "" {
		return r.authoritative(zone, []dns.RR{&dns.PTR{Hdr: r.owner(dns.TypePTR), Ptr: target}})
	}
	switch {
	case i < 0:
		return nil
	case p.IsSingleIP():
		return r.authoritative(zone, nil)
	case r.name == zone:
		return r.authoritative(zone, []dns.RR{soa(r.Question[0].Name), &dns.NS{Hdr: r.owner(dns.TypeNS), Ns: z.domain}})
	}
	m := r.authoritative(zone, nil)
	m.Rcode = dns.RcodeSuccess // NXDOMAIN would deny the names below this one, too (RFC 8020)
	return m
}

// nameAt returns the name of a single address, or "".
func (z *insideZone) nameAt(p netip.Prefix) string {
	if !p.IsSingleIP() {
		return ""
	}
	if slices.Contains(z.inner, p.Addr()) && !z.isShared(z.domain) {
		return z.domain
	}
	if label := z.hosts.at(p.Addr()); label != "" && z.hostNamed(label+"."+z.domain) != nil {
		return label + "." + z.domain
	}
	return ""
}

// The roots of reverse names. RFC 1035, section 3.5; RFC 3596, section 2.5.
const reverse4, reverse6 = "in-addr.arpa.", "ip6.arpa."

// parseReverse returns the address or prefix that a name stands for, or zero.
func parseReverse(name string) netip.Prefix {
	size, base, bits := 4, 10, 8 // bytes of an address; how a label is written, and its bits
	labels, ok := strings.CutSuffix(name, "."+reverse4)
	if !ok {
		size, base, bits = 16, 16, 4
		labels, ok = strings.CutSuffix(name, "."+reverse6)
	}
	length := (strings.Count(labels, ".") + 1) * bits
	if !ok || length > 8*size {
		return netip.Prefix{}
	}
	var b [16]byte
	end := length
	for label := range strings.SplitSeq(labels, ".") {
		n, err := strconv.ParseUint(label, base, bits)
		if err != nil || (len(label) > 1 && label[0] == '0') {
			return netip.Prefix{}
		}
		b[(end-1)/8] |= byte(n) << (end % 8)
		end -= bits
	}
	a, _ := netip.AddrFromSlice(b[:size])
	return netip.PrefixFrom(a, length)
}

// reverseZone returns the largest reverse zone that contains the name of prefix p, and is entirely within the pool.
func reverseZone(name string, p, pool netip.Prefix) string {
	bits := 4 // per label
	if p.Addr().Is4() {
		bits = 8
	}
	return name[dns.Split(name)[(p.Bits()-pool.Bits())/bits]:]
}
