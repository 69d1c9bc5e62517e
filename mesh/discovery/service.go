package discovery

import (
	"bytes"
	"encoding/base64"
	"errors"
	"net/netip"
	"slices"
	"strings"
	"sync"

	dns "golang.org/x/net/dns/dnsmessage"
)

const (
	serviceType = "_gatemesh._tcp.local."
	allServices = "_services._dns-sd._udp.local." // RFC 6763, section 9
	beaconEntry = "h="                            // begins the TXT entry that holds a beacon, in base64
	maxBeacon   = 64                              // bytes
	maxMessage  = 9000                            // bytes; RFC 6762, section 17
	recordTTL   = 10                              // seconds; the most that RFC 6762, section 6.7, allows
	// in the class of a record that replaces older ones; RFC 6762, section 10.2
	cacheFlush = 1 << 15
)

// browseQuery returns the query for all gateways. The caller must not modify the result.
var browseQuery = sync.OnceValue(func() []byte {
	m := dns.Message{
		Questions: []dns.Question{{Name: dns.MustNewName(serviceType), Type: dns.TypePTR, Class: dns.ClassINET}},
	}
	b, _ := m.Pack() // the name is valid
	return b
})

// service is a gateway as a DNS-SD service instance (RFC 6763). The name has a random part, so it is not probed for
// conflicts.
type service struct {
	name   string
	port   uint16
	beacon []byte
}

// records returns the PTR records that lead to the service, and its SRV, TXT and address records, which get the given
// class.
func (s service) records(addr netip.Addr, class dns.Class) (pointers, own []dns.Resource) {
	record := func(name string, kind dns.Type, class dns.Class, body dns.ResourceBody) dns.Resource {
		return dns.Resource{
			Header: dns.ResourceHeader{Name: dns.MustNewName(name), Type: kind, Class: class, TTL: recordTTL},
			Body:   body,
		}
	}
	instance, host := s.name+"."+serviceType, s.name+".local."
	pointers = []dns.Resource{
		record(allServices, dns.TypePTR, dns.ClassINET, &dns.PTRResource{PTR: dns.MustNewName(serviceType)}),
		record(serviceType, dns.TypePTR, dns.ClassINET, &dns.PTRResource{PTR: dns.MustNewName(instance)}),
	}
	own = []dns.Resource{
		record(instance, dns.TypeSRV, class, &dns.SRVResource{Target: dns.MustNewName(host), Port: s.port}),
		record(instance, dns.TypeTXT, class,
			&dns.TXTResource{TXT: []string{beaconEntry + base64.RawStdEncoding.EncodeToString(s.beacon)}}),
	}
	if addr.Is4() {
		return pointers, append(own, record(host, dns.TypeA, class, &dns.AResource{A: addr.As4()}))
	}
	return pointers, append(own, record(host, dns.TypeAAAA, class, &dns.AAAAResource{AAAA: addr.As16()}))
}

// respond returns the response of a gateway at addr, or nil if the message is no query for any of its records. A
// unicast response has the form of conventional DNS (RFC 6762, section 6.7).
func (s service) respond(message []byte, addr netip.Addr, unicast bool) []byte {
	var p dns.Parser
	header, err := p.Start(message)
	if err != nil || header.Response || header.OpCode != 0 {
		return nil
	}
	m := dns.Message{Header: dns.Header{Response: true, Authoritative: true}}
	class := dns.ClassINET | cacheFlush
	if unicast {
		m.ID = header.ID
		class = dns.ClassINET
	}
	pointers, own := s.records(addr, class)
	for q, err := p.Question(); err == nil; q, err = p.Question() {
		moveToAnswers := func(r dns.Resource) bool {
			asked := (q.Type == r.Header.Type || q.Type == dns.TypeALL) && sameName(&q.Name, &r.Header.Name)
			if asked {
				m.Answers = append(m.Answers, r)
			}
			return asked
		}
		before := len(m.Answers)
		pointers = slices.DeleteFunc(pointers, moveToAnswers)
		own = slices.DeleteFunc(own, moveToAnswers)
		if unicast && len(m.Answers) > before {
			m.Questions = append(m.Questions, q)
		}
	}
	if len(m.Answers) == 0 {
		return nil
	}
	m.Additionals = own
	response, _ := m.Pack() // the names are our own
	return response
}

func sameName(a, b *dns.Name) bool {
	return a.Length == b.Length && bytes.EqualFold(a.Data[:a.Length], b.Data[:b.Length])
}

func lower(n dns.Name) string { return strings.ToLower(n.String()) }

// announcement is a beacon with the address at which its sender claims to listen.
type announcement struct {
	beacon []byte
	from   netip.AddrPort
}

// parseAnnouncements returns the gateways for which a response has the SRV, TXT and address records. An mDNS reflector
// may put several gateways into one response. Link-local IPv6 addresses get the given zone.
func parseAnnouncements(message []byte, zone string) (found []announcement) {
	var p dns.Parser
	if header, err := p.Start(message); err != nil || !header.Response || p.SkipAllQuestions() != nil {
		return nil
	}
	r := recordSet{map[string]dns.SRVResource{}, map[string][]byte{}, map[string]netip.Addr{}}
	if r.read(&p, p.AnswerHeader, p.SkipAnswer) != nil || p.SkipAllAuthorities() != nil ||
		r.read(&p, p.AdditionalHeader, p.SkipAdditional) != nil {
		return nil
	}
	for name, srv := range r.services {
		addr := inZone(r.addrs[lower(srv.Target)], zone)
		if strings.HasSuffix(name, "."+serviceType) && len(r.beacons[name]) > 0 && addr.IsValid() {
			found = append(found, announcement{r.beacons[name], netip.AddrPortFrom(addr, srv.Port)})
		}
	}
	return found
}

// recordSet holds the records of one response, by name in lower case.
type recordSet struct {
	services map[string]dns.SRVResource
	beacons  map[string][]byte
	addrs    map[string]netip.Addr
}

// read adds the records of the section to which the methods next and skip of p belong. After an error, r must be
// discarded.
func (r recordSet) read(p *dns.Parser, next func() (dns.ResourceHeader, error), skip func() error) error {
	for {
		h, err := next()
		switch {
		case errors.Is(err, dns.ErrSectionDone):
			return nil
		case err != nil:
		case h.TTL == 0: // withdrawn; RFC 6762, section 10.1
			err = skip()
		case h.Type == dns.TypeSRV:
			r.services[lower(h.Name)], err = p.SRVResource()
		case h.Type == dns.TypeTXT:
			var body dns.TXTResource
			body, err = p.TXTResource()
			r.beacons[lower(h.Name)] = parseTXT(body.TXT)
		case h.Type == dns.TypeA:
			var body dns.AResource
			body, err = p.AResource()
			r.addrs[lower(h.Name)] = netip.AddrFrom4(body.A)
		case h.Type == dns.TypeAAAA:
			var body dns.AAAAResource
			body, err = p.AAAAResource()
			r.addrs[lower(h.Name)] = netip.AddrFrom16(body.AAAA).Unmap()
		default:
			err = skip()
		}
		if err != nil {
			return err
		}
	}
}

// parseTXT returns the beacon in the entries of a TXT record, or nil.
func parseTXT(entries []string) []byte {
	for _, e := range entries {
		if text, ok := strings.CutPrefix(e, beaconEntry); ok {
			if b, err := base64.RawStdEncoding.Strict().DecodeString(text); err == nil && len(b) <= maxBeacon {
				return b
			}
		}
	}
	return nil
}
