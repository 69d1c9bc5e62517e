package dns

import (
	"cmp"
	"math/rand/v2"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"

	"github.com/miekg/dns"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
)

const serverTTL = 3600 // seconds, for NS and glue records

// publicZone is a snapshot of the zone for the cluster's public name.
type publicZone struct {
	name      string       // "": there is none
	addresses []netip.Addr // best first
	servers   []nameServer
}

// nameServer is a gateway started with --dns, as listed in the parent zone's delegation.
type nameServer struct {
	name string
	glue netip.Addr // zero: the name is outside the zone
}

// publicHost returns the address or name, and the port, at which devices reach a gateway. A name is lower case and ends in a
// dot.
func publicHost(g cluster.Gateway) (a netip.Addr, name string, port uint16) {
	host, text, _ := net.SplitHostPort(g.Public)
	n, _ := strconv.ParseUint(text, 10, 16)
	if a, err := netip.ParseAddr(host); err == nil {
		return a.Unmap().WithZone(""), "", uint16(n)
	}
	if _, ok := dns.IsDomainName(host); ok {
		name = dns.CanonicalName(host)
	}
	return a, name, uint16(n)
}

// nameServers returns the name servers of a zone. Each is named after its address, so that the parent zone's records stay valid
// when a gateway is renamed or replaced, and gateway names are not disclosed.
func nameServers(zone string, gateways []cluster.Gateway) (all []nameServer) {
	for _, g := range gateways {
		if g.DNS == "" {
			continue
		}
		a, name, _ := publicHost(g)
		// A private address is taken to be behind NAT, unless devices use a private one, too.
		if at, _ := netip.ParseAddrPort(g.DNS); at.Addr().IsGlobalUnicast() && (!at.Addr().IsPrivate() || a.IsPrivate()) {
			a = at.Addr()
		}
		s := nameServer{name: name}
		if a.IsValid() {
			s = nameServer{"ns-" + strings.TrimRight(label(a.String()), "-") + "." + zone, a}
		}
		if (a.IsValid() || name != "" && !within(name, zone)) && !slices.Contains(all, s) {
			all = append(all, s)
		}
	}
	return all
}

// rankAddresses returns the addresses of the gateways that should get devices, least loaded first, with ties in random order. If
// no gateway is healthy it uses all live gateways. addresses omits gateways that the public name cannot lead to.
func rankAddresses(loads []placement.Load, addresses map[cluster.GatewayID][]netip.Addr) (best []netip.Addr) {
	const active, standby, unhealthy = 0, 1, 2
	class := func(l placement.Load) int {
		switch {
		case l.Draining || l.Age >= placement.MaxLoadAge || l.Capacity <= 0:
			return unhealthy
		case l.Standby:
			return standby
		}
		return active
	}
	share := func(l placement.Load) float64 { return float64(l.Sessions+l.Pending) / float64(max(l.Capacity, 1)) }
	loads = slices.DeleteFunc(slices.Clone(loads), func(l placement.Load) bool { return len(addresses[l.Node]) == 0 })
	rand.Shuffle(len(loads), func(i, j int) { loads[i], loads[j] = loads[j], loads[i] })
	slices.SortStableFunc(loads, func(a, b placement.Load) int {
		return cmp.Or(cmp.Compare(class(a), class(b)), cmp.Compare(share(a), share(b)))
	})
	for _, l := range loads {
		for _, a := range addresses[l.Node] {
			if class(l) == class(loads[0]) && !slices.Contains(best, a) {
				best = append(best, a)
			}
		}
	}
	return best
}

// answer answers a query for the zone, and refuses all others.
func (z *publicZone) answer(r *request) *dns.Msg {
	switch {
	case r.fault != 0:
		return r.reply(r.fault)
	case z.name == "" || !within(r.name, z.name):
		return r.reply(dns.RcodeRefused)
	}
	asked := r.Question[0].Name
	var records, glue []dns.RR
	if r.name == z.name {
		records = append(addressRecords(asked, z.addresses), soa(asked))
	}
	for _, s := range z.servers {
		if r.name == s.name && s.glue.IsValid() {
			records = append(records, s.address(asked))
		}
		if r.name == z.name && (r.kind == dns.TypeNS || r.kind == dns.TypeANY) {
			if records = append(records, s.delegation(asked)); s.glue.IsValid() {
				glue = append(glue, s.address(s.name))
			}
		}
	}
	m := r.authoritative(z.name, records)
	if r.kind == dns.TypeA || r.kind == dns.TypeAAAA {
		m.Answer = m.Answer[:min(len(m.Answer), 1)] // resolvers shuffle records, so only a single address is sure to come first
	}
	m.Extra = append(glue, m.Extra...)
	return m
}

func (s nameServer) delegation(zone string) dns.RR {
	return &dns.NS{Hdr: dns.RR_Header{Name: zone, Rrtype: dns.TypeNS, Class: dns.ClassINET, Ttl: serverTTL}, Ns: s.name}
}

func (s nameServer) address(name string) dns.RR {
	rr := addressRecords(name, []netip.Addr{s.glue})[0]
	rr.Header().Ttl = serverTTL
	return rr
}

// answerDatagram returns the answer to a UDP query, or nil. The source may be forged, so the answer is limited to 1.5 times the
// query's size. To fit, it first drops the SOA record of a negative answer.
func (z *publicZone) answerDatagram(query []byte) []byte {
	r := parse(query)
	if r == nil {
		return nil
	}
	m, limit := z.answer(r), min(len(query)*3/2, r.datagramSize())
	if len(m.Ns) > 0 && m.Len() > limit {
		m.Ns = nil
	}
	return pack(m, limit)
}
