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
	"gatemesh/internal/gateway"
)

// label converts a device or gateway name to a single DNS label. Dots are replaced; otherwise a user could impersonate a name
// such as www.example.org below the search domain.
func label(name string) string {
	return strings.Map(func(r rune) rune {
		if (r >= 'a' && r <= 'z') || (r >= '0' && r <= '9') {
			return r
		}
		return '-'
	}, strings.ToLower(name[:min(len(name), cluster.MaxName)]))
}

// reserved lists the labels that operating systems look up to find a proxy, a router or the local host. A device gets such a label only
// from an administrator.
var reserved = []string{"wpad", "isatap", "autodiscover", "autoconfig", "localhost"}

// host is a device or a gateway.
type host struct {
	label     string
	addresses []netip.Addr
	rank      rank
	created   int64       // Unix milliseconds
	id        cluster.Key // device key, or gateway ID padded with zeros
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
func deviceHost(d cluster.Device) *host {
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
func gatewayHost(g cluster.Gateway) *host {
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

func gatewayID(n gateway.ID) (id cluster.Key) {
	copy(id[:], n[:])
	return id
}

// hosts indexes devices and gateways by label and by address, using about 400 bytes per host. The zero value is empty.
type hosts struct {
	mu        sync.RWMutex // held for one host's lookup or update at a time
	byID      map[cluster.Key]*host
	byLabel   claims[string]
	byAddress claims[netip.Addr]
}

// claims maps a label or address to the hosts that claim it, in the order of compareHosts.
type claims[K comparable] map[K][]*host

func (c claims[K]) add(key K, h *host) {
	i, _ := slices.BinarySearchFunc(c[key], h, compareHosts)
	c[key] = slices.Insert(c[key], i, h)
}

func (c claims[K]) remove(key K, h *host) {
	if c[key] = slices.DeleteFunc(c[key], func(o *host) bool { return o == h }); len(c[key]) == 0 {
		delete(c, key)
	}
}

// set replaces the host that has the given ID. If h is nil, the host is removed.
func (x *hosts) set(id cluster.Key, h *host) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.byID == nil {
		x.byID, x.byLabel, x.byAddress = map[cluster.Key]*host{}, claims[string]{}, claims[netip.Addr]{}
	}
	if old := x.byID[id]; old != nil {
		delete(x.byID, id)
		x.byLabel.remove(old.label, old)
		for _, a := range old.addresses {
			x.byAddress.remove(a, old)
		}
	}
	if h != nil {
		x.byID[id] = h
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
	if all := x.byLabel[label]; len(all) > 0 {
		return all[0]
	}
	return nil
}

// at returns the label of the host with address a. It returns "" if there is no such host, or if another host has won that
// label.
func (x *hosts) at(a netip.Addr) string {
	x.mu.RLock()
	defer x.mu.RUnlock()
	for _, h := range x.byAddress[a] {
		if x.byLabel[h.label][0] == h {
			return h.label
		}
	}
	return ""
}

// insideZone holds the names for which the inside server is authoritative. The domain name itself resolves to the inside server,
// unless the domain is shared with a configured resolver.
type insideZone struct {
	domain string
	public string // the cluster's public name, excluded even if within domain; "": none
	inner  []netip.Addr
	pool   []netip.Prefix
	shared []string // domains, at or below the cluster's, that also have configured resolvers
	hosts  *hosts
}

// sharedDomains returns the resolver domains that are within the cluster's domain.
func sharedDomains(d cluster.DNS) (domains []string) {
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

// hostNamed returns the host for a name within the domain, or nil. Where the domain is shared with a configured resolver, it
// returns only hosts that an administrator has named, because another device could impersonate one of the company's servers.
func (z *insideZone) hostNamed(name string) *host {
	h := z.hosts.named(strings.TrimSuffix(name, "."+z.domain))
	if h != nil && h.rank > adminRank && z.isShared(name) {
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
		return r.authoritative(z.domain, append(addressRecords(asked, z.inner), soa(asked), &dns.NS{Hdr: r.owner(dns.TypeNS), Ns: z.domain}))
	case within(r.name, z.domain):
		h := z.hostNamed(r.name)
		if h == nil {
			return r.authoritative(z.domain, nil)
		}
		m := r.authoritative(z.domain, addressRecords(asked, h.addresses))
		m.Rcode = dns.RcodeSuccess // even if the host has no addresses
		return m
	}
	a := parseReverse(r.name)
	if !a.IsValid() {
		return nil
	}
	i := slices.IndexFunc(z.pool, func(p netip.Prefix) bool { return p.Contains(a) })
	zone := r.name
	if i >= 0 {
		zone = reverseZone(r.name, z.pool[i])
	}
	switch label := z.hosts.at(a); {
	case slices.Contains(z.inner, a) && !z.isShared(z.domain):
		return r.authoritative(zone, []dns.RR{&dns.PTR{Hdr: r.owner(dns.TypePTR), Ptr: z.domain}})
	case label != "" && z.hostNamed(label+"."+z.domain) != nil:
		return r.authoritative(zone, []dns.RR{&dns.PTR{Hdr: r.owner(dns.TypePTR), Ptr: label + "." + z.domain}})
	case i >= 0:
		return r.authoritative(zone, nil)
	}
	return nil
}

// parseReverse returns the address that a name stands for, or zero. RFC 1035, section 3.5; RFC 3596, section 2.5.
func parseReverse(name string) netip.Addr {
	if text, ok := strings.CutSuffix(name, ".in-addr.arpa."); ok {
		if a, _ := netip.ParseAddr(text); a.Is4() {
			b := a.As4()
			return netip.AddrFrom4([4]byte{b[3], b[2], b[1], b[0]})
		}
	}
	var b [16]byte
	if len(name) != 4*len(b)+len("ip6.arpa.") || !strings.HasSuffix(name, "ip6.arpa.") {
		return netip.Addr{}
	}
	for i := range 2 * len(b) {
		digit, err := strconv.ParseUint(name[2*i:2*i+1], 16, 4)
		if err != nil || name[2*i+1] != '.' {
			return netip.Addr{}
		}
		b[len(b)-1-i/2] |= byte(digit) << (i % 2 * 4)
	}
	return netip.AddrFrom16(b)
}

// reverseZone returns the largest reverse zone that contains the reverse name and is entirely within prefix p.
func reverseZone(name string, p netip.Prefix) string {
	bits := 4 // per label
	if p.Addr().Is4() {
		bits = 8
	}
	return name[dns.Split(name)[(p.Addr().BitLen()-p.Bits())/bits]:]
}
