package dns

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/miekg/dns"

	"gatemesh/cluster"
	"gatemesh/mesh"
)

// kindQuery is the mesh call that relays a query through another gateway. The request is the resolver's address and port, a
// space, and the query; the response is the resolver's answer.
const kindQuery mesh.Method[[]byte, []byte] = "dns"

// exchange queries a resolver, directly or through the gateways that offer the resolver's network. It starts with this gateway
// if that is one of them, and then tries the others, because this host may have lost its link to the network.
func (s *Server) exchange(ctx context.Context, r *resolver, q question) (*dns.Msg, error) {
	via := exitsTo(r.addr.Addr(), s.view.Load().networks)
	if r.ofHost || len(via) == 0 {
		return s.exchangeHere(ctx, r.addr, q)
	}
	if i := slices.Index(via, s.cfg.Self); i > 0 {
		via = slices.Concat(via[i:], via[:i])
	}
	query, err := q.message().Pack()
	if err != nil {
		return nil, err
	}
	payload, first := append([]byte(r.addr.String()+" "), query...), r.health().exit
	for i := 0; i < len(via) && (i == 0 || ctx.Err() == nil); i++ {
		var m *dns.Msg
		if exit := via[(first+i)%len(via)]; exit == s.cfg.Self {
			m, err = s.exchangeHere(ctx, r.addr, q)
		} else {
			m, err = s.exchangeAt(ctx, exit, payload)
		}
		if err == nil {
			return m, nil
		}
		r.update(func(h *health) { h.exit = (first + i + 1) % len(via) })
	}
	return nil, fmt.Errorf("query through the gateways of the resolver's network: %w", err)
}

// exchangeAt sends a request of kindQuery to another gateway.
func (s *Server) exchangeAt(ctx context.Context, exit cluster.GatewayID, payload []byte) (*dns.Msg, error) {
	b, err := kindQuery.Call(ctx, s.cfg.Mesh, mesh.GatewayID(exit), payload)
	if err != nil {
		return nil, err
	}
	m := new(dns.Msg)
	return m, m.Unpack(b)
}

// exitsTo returns the gateways that offer the network of an address.
func exitsTo(a netip.Addr, networks []cluster.Network) []cluster.GatewayID {
	for _, n := range networks {
		if slices.ContainsFunc(n.Routes, func(p netip.Prefix) bool { return p.Contains(a) }) {
			return n.Via
		}
	}
	return nil
}

// onQuery handles kindQuery. It only queries resolvers that are configured for the cluster.
func (s *Server) onQuery(ctx context.Context, _ mesh.GatewayID, payload []byte) ([]byte, error) {
	address, query, _ := strings.Cut(string(payload), " ")
	at, _ := netip.ParseAddrPort(address)
	r := parse([]byte(query))
	if r == nil || r.fault != 0 || !slices.ContainsFunc(s.view.Load().Resolvers, func(c cluster.Resolver) bool { return c.Addr == at }) {
		return nil, errors.New("not a query for one of the cluster's resolvers")
	}
	ctx, cancel := context.WithTimeout(ctx, attemptWait)
	defer cancel()
	m, err := s.exchangeHere(ctx, at, r.question())
	if err != nil {
		return nil, err
	}
	m.Compress = true
	return m.Pack()
}

// exchangeHere queries from this host over UDP, and retries over TCP if the answer is truncated.
func (s *Server) exchangeHere(ctx context.Context, at netip.AddrPort, q question) (*dns.Msg, error) {
	query := q.message()
	m, err := s.roundTrip(ctx, "udp", at, query)
	if err == nil && m.Rcode == dns.RcodeFormatError { // no EDNS support: RFC 6891, section 7
		query.Extra = nil
		m, err = s.roundTrip(ctx, "udp", at, query)
	}
	if err == nil && m.Truncated {
		return s.roundTrip(ctx, "tcp", at, query)
	}
	return m, err
}

// roundTrip sends one query from a new socket, so that a forger must guess the port as well as the ID (RFC 5452, section 9).
func (s *Server) roundTrip(ctx context.Context, network string, at netip.AddrPort, query *dns.Msg) (*dns.Msg, error) {
	b, err := query.Pack()
	if err != nil {
		return nil, err
	}
	c, err := s.cfg.Dial(ctx, network, at.String())
	if err != nil {
		return nil, err
	}
	defer c.Close()
	defer context.AfterFunc(ctx, func() { _ = c.SetDeadline(time.Now()) })()
	read := func() ([]byte, error) { return readMessage(c, dns.MaxMsgSize) }
	if network == "udp" {
		read = func() ([]byte, error) { return readDatagram(c) }
		_, err = c.Write(b)
	} else {
		err = writeMessage(c, b)
	}
	for err == nil {
		if b, err = read(); err == nil {
			if m := answerTo(query, b); m != nil {
				return m, nil
			}
		}
	}
	return nil, err
}

func readDatagram(c net.Conn) ([]byte, error) {
	b := make([]byte, maxDatagram+1)
	n, err := c.Read(b)
	if n > maxDatagram { // some resolvers exceed the advertised size
		const truncatedBit = 0x02
		b[2] |= truncatedBit
	}
	return b[:n], err
}

// answerTo parses b and returns it if it answers query, or else nil. A truncated message need not parse completely.
func answerTo(query *dns.Msg, b []byte) *dns.Msg {
	m, q := new(dns.Msg), query.Question[0]
	if err := m.Unpack(b); err != nil && !m.Truncated || !m.Response || m.Id != query.Id {
		return nil
	}
	if len(m.Question) == 0 && (m.Rcode == dns.RcodeFormatError || m.Rcode == dns.RcodeRefused) ||
		len(m.Question) == 1 && m.Question[0].Qtype == q.Qtype && strings.EqualFold(m.Question[0].Name, q.Name) {
		return m
	}
	return nil
}
