package dns

import (
	"cmp"
	"context"
	"errors"
	"math/rand/v2"
	"net"
	"net/netip"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/miekg/dns"
	"golang.org/x/net/ipv4"
	"golang.org/x/net/ipv6"

	"gatemesh/cluster/model"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
)

const (
	zoneLife    = 100 * time.Millisecond // how long the zone is cached
	lookupEvery = 30 * time.Second       // between lookups of host names in public addresses
	lookupWait  = 5 * time.Second
)

// Sockets are where the outside server listens.
type Sockets struct {
	UDP net.PacketConn
	TCP net.Listener
}

// outside is the state of the outside server.
type outside struct {
	lookup chan struct{} // capacity 1: gateways have changed

	mu       sync.Mutex // guards the fields below
	resolved map[string][]netip.Addr
	zone     *publicZone
	of       *view // the view that zone was built from
	made     time.Time
}

// publicZone returns the zone as it is now.
func (s *Server) publicZone() *publicZone {
	o := &s.outside
	v := s.view.Load()
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.of == v && time.Since(o.made) < zoneLife {
		return o.zone
	}
	z := &publicZone{name: v.inside.public, servers: nameServers(v.inside.public, v.gateways)}
	addresses := map[gateway.ID][]netip.Addr{}
	var own []netip.Addr
	for _, g := range v.gateways {
		a, name, port := publicHost(g)
		all := o.resolved[name]
		if a.IsValid() {
			all = []netip.Addr{a}
		}
		if port == v.PublicPort && !a.IsLoopback() {
			addresses[g.Node] = all
		}
		if g.Node == s.cfg.Self && len(g.Mesh) > 0 {
			own = append(slices.Clip(all), g.Mesh[0].Addr().Unmap())
		}
	}
	z.addresses = rankAddresses(s.cfg.Loads(), addresses)
	if len(z.addresses) == 0 {
		// fall back to this gateway: wg rejects a file whose endpoint does not resolve
		z.addresses = own[:min(len(own), 1)]
	}
	o.zone = z
	o.of = v
	o.made = time.Now()
	return z
}

// lookupLoop resolves the public addresses of gateways that are given as host names. The public name must be answered
// with IP addresses: it is the apex of its zone, and an apex cannot be a CNAME.
func (s *Server) lookupLoop(ctx context.Context) error {
	for {
		o := &s.outside
		v := s.view.Load()
		resolved := map[string][]netip.Addr{}
		var again <-chan time.Time
		for _, g := range v.gateways {
			if _, name, _ := publicHost(g); name != "" && v.inside.public != "" && !within(name, v.inside.public) {
				resolved[name] = s.lookUp(ctx, name)
				again = time.After(lookupEvery)
			}
		}
		o.mu.Lock()
		o.resolved = resolved
		o.mu.Unlock()
		if !loop.Wait(ctx, o.lookup, again) {
			return nil
		}
	}
}

// lookUp returns the addresses of a host that devices can use. On failure it returns the previous result.
func (s *Server) lookUp(ctx context.Context, name string) (usable []netip.Addr) {
	ctx, cancel := context.WithTimeout(ctx, lookupWait)
	defer cancel()
	all, err := s.cfg.Resolve(ctx, "ip", name[:len(name)-1])
	if err != nil {
		s.cfg.Log.Debug("cannot look up a gateway's public address", "name", name, "err", err)
		return s.outside.resolved[name] // only this goroutine writes it
	}
	for _, a := range all {
		if a.IsGlobalUnicast() { // /etc/hosts often gives a host's own name as 127.0.1.1
			usable = append(usable, a.Unmap())
		}
	}
	return usable
}

func (s *Server) answerOutside(_ context.Context, _ netip.Addr, r *request) *dns.Msg {
	s.count.public.Add(1)
	return s.publicZone().answer(r)
}

// subscriber returns the source address for rate limits: the IPv4 address, or the IPv6 /64 network.
func subscriber(a netip.Addr) netip.Addr {
	return netip.PrefixFrom(a, min(a.BitLen(), 64)).Masked().Addr()
}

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

// publicHost returns the address or name, and the port, at which devices reach a gateway. A name is lower case and ends
// in a dot.
func publicHost(g model.Gateway) (a netip.Addr, name string, port uint16) {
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

// nameServers returns the name servers of a zone. Each is named after its address, so that the parent zone's records
// stay valid when a gateway is renamed or replaced, and gateway names are not disclosed.
func nameServers(zone string, gateways []model.Gateway) (all []nameServer) {
	for _, g := range gateways {
		if g.DNS == "" {
			continue
		}
		a, name, _ := publicHost(g)
		// Prefer the DNS listen address to the gateway's public address. The exception is a private listen address on a
		// gateway whose public address is not private: that listen address is assumed to be behind NAT.
		at, _ := netip.ParseAddrPort(g.DNS)
		if at.Addr().IsGlobalUnicast() && (!at.Addr().IsPrivate() || a.IsPrivate()) {
			a = at.Addr()
		}
		s := nameServer{name: name}
		if a.IsValid() {
			s = nameServer{"ns-" + strings.TrimRight(label(a.String()), "-") + "." + zone, a}
		}
		if (a.IsValid() || (name != "" && !within(name, zone))) && !slices.Contains(all, s) {
			all = append(all, s)
		}
	}
	return all
}

// rankAddresses returns the addresses of the gateways that should get devices, least loaded first, with ties in random
// order. If no gateway is healthy, it uses all live gateways. The addresses map must omit the gateways that the public
// name cannot resolve to. A gateway with only private addresses is a last resort.
func rankAddresses(loads []placement.Load, addresses map[gateway.ID][]netip.Addr) (best []netip.Addr) {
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
	public := slices.DeleteFunc(slices.Clone(loads), func(l placement.Load) bool {
		return !slices.ContainsFunc(addresses[l.Node], func(a netip.Addr) bool { return !model.IsPrivate(a) })
	})
	if len(public) > 0 {
		loads = public
	}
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
			records = append(records, s.delegation(asked))
			if s.glue.IsValid() {
				glue = append(glue, s.address(s.name))
			}
		}
	}
	m := r.authoritative(z.name, records)
	if r.kind == dns.TypeA || r.kind == dns.TypeAAAA {
		// send only the best address, because resolvers would shuffle a list
		m.Answer = m.Answer[:min(len(m.Answer), 1)]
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

// answerDatagram returns the answer to a UDP query, or nil. The source address may be forged, so the answer is limited
// by maxAmplification.
func (z *publicZone) answerDatagram(query []byte) []byte {
	r := parse(query)
	if r == nil {
		return nil
	}
	return pack(z.answer(r), min(maxAmplification*len(query), r.datagramSize()))
}

const (
	socketBuffer = 1 << 20 // bytes
	batchSize    = 64      // maximum number of datagrams per batch

	// A wakeup costs more than an answer, so under load the server pauses briefly to read larger batches.
	busyWindow  = 10 * time.Millisecond
	busyQueries = 30 // queries within busyWindow that count as load
	busyPause   = 4 * time.Millisecond
)

// udpConn is an operating system UDP socket.
type udpConn interface {
	net.PacketConn
	SetReadBuffer(bytes int) error
}

// serveUDP answers queries until ctx ends, and then closes c. Other read errors affect only one datagram and are
// ignored.
func (s *Server) serveUDP(ctx context.Context, c net.PacketConn) {
	context.AfterFunc(ctx, func() { c.Close() })
	if u, ok := c.(udpConn); ok && runtime.GOOS == "linux" {
		s.serveBatches(ctx, u)
		return
	}
	for b := make([]byte, maxDatagram+1); ctx.Err() == nil; {
		n, from, err := c.ReadFrom(b)
		if errors.Is(err, net.ErrClosed) {
			return
		}
		if answer := s.publicZone().answerDatagram(b[:n]); answer != nil && err == nil {
			s.count.public.Add(1)
			_, _ = c.WriteTo(answer, from) // ignore errors: a real client retries
		}
	}
}

// serveBatches answers queries in batches. Each answer is sent from the address that its query was sent to.
func (s *Server) serveBatches(ctx context.Context, u udpConn) {
	_ = u.SetReadBuffer(socketBuffer) // best effort
	c := ipv4.NewPacketConn(u)        // its batches carry both IP versions
	if addrOf(u.LocalAddr()).IsUnspecified() && ipv6.NewPacketConn(u).SetControlMessage(ipv6.FlagDst, true) != nil {
		_ = c.SetControlMessage(ipv4.FlagDst, true) // the host has no IPv6
	}
	in, out := make([]ipv4.Message, batchSize), make([]ipv4.Message, 0, batchSize)
	for i := range in {
		in[i].Buffers = [][]byte{make([]byte, maxDatagram+1)}
		in[i].OOB = ipv6.NewControlMessage(ipv6.FlagDst)
	}
	var rate meter
	for ctx.Err() == nil {
		n, err := c.ReadBatch(in, 0)
		if errors.Is(err, net.ErrClosed) {
			return
		} else if err != nil {
			continue
		}
		z := s.publicZone()
		answers := out
		for _, m := range in[:n] {
			if b := z.answerDatagram(m.Buffers[0][:m.N]); b != nil {
				s.count.public.Add(1)
				answers = append(answers, ipv4.Message{Buffers: [][]byte{b}, OOB: asSource(m.OOB[:m.NN]), Addr: m.Addr})
			}
		}
		for len(answers) > 0 {
			sent, _ := c.WriteBatch(answers, 0)
			answers = answers[max(sent, 1):] // skip a message that fails
		}
		if rate.busy(n, time.Now()) && n < batchSize {
			time.Sleep(busyPause)
		}
	}
}

// meter detects a high query rate.
type meter struct {
	began   time.Time // start of the current window
	queries int       // in the current window
	many    bool      // the previous window was busy
}

func (m *meter) busy(queries int, now time.Time) bool {
	m.queries += queries
	if age := now.Sub(m.began); age >= busyWindow {
		*m = meter{began: now, many: time.Duration(m.queries/busyQueries) >= age/busyWindow}
	}
	return m.many
}

// asSource takes the control message of a received query and returns the control message for the answer. The result
// sets the answer's source address to the query's destination address. It may be nil.
func asSource(control []byte) []byte {
	var v4 ipv4.ControlMessage
	var v6 ipv6.ControlMessage
	if v6.Parse(control) == nil && v6.Dst != nil {
		v4.Dst = v6.Dst.To4()
		if v4.Dst == nil {
			return (&ipv6.ControlMessage{Src: v6.Dst}).Marshal()
		}
	} else if v4.Parse(control) != nil {
		return nil
	}
	return (&ipv4.ControlMessage{Src: v4.Dst}).Marshal()
}
