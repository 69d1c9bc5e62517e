package gateways

import (
	"cmp"
	"context"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/internal/service/cache"
	"gatemesh/node/internal/service/request"
)

// kindLinks is the mesh call that returns a peer's ownLinks.
const kindLinks mesh.Method[struct{}, []linkEnd] = "links"

// maxRoundTrip bounds the round trip that a peer can report.
const maxRoundTrip = time.Minute

// linkEnd is a link that is up, as one of its two gateways sees it.
type linkEnd struct {
	Peer     gateway.ID    `cbor:"1,keyasint"`
	Relay    gateway.ID    `cbor:"2,keyasint"` // zero: none
	RTT      time.Duration `cbor:"3,keyasint"` // 0: not measured
	Fallback bool          `cbor:"4,keyasint"` // see api.LinkFallback
	InTrunk  bool          `cbor:"5,keyasint,omitempty"`
}

// linkReport holds the links of one gateway by peer. It is nil if the gateway has not answered.
type linkReport map[gateway.ID]linkEnd

func reportOf(ends []linkEnd) linkReport {
	report := linkReport{}
	for _, e := range ends {
		report[e.Peer] = e
	}
	return report
}

func (s *Service) ownLinks() (ends []linkEnd) {
	for _, g := range s.cfg.Peers.View().Linked() {
		trunk := trunkOf(s.cfg.Engine.TrunkStats(g.ID))
		ends = append(ends, linkEnd{
			Peer:     g.ID,
			Relay:    g.Relay,
			RTT:      g.RTT,
			Fallback: trunk.State == api.TrunkMesh && trunk.MeshBytes > 0,
			InTrunk:  g.InTrunk,
		})
	}
	return ends
}

func (s *Service) onLinks(context.Context, gateway.ID, struct{}) ([]linkEnd, error) {
	return s.ownLinks(), nil
}

// ListLinks implements [api.ListLinks].
func (s *Service) ListLinks(ctx context.Context) ([]api.GatewayLink, error) {
	gateways := s.cfg.Members.Awaited()
	answers := s.askLinks(ctx)
	reports := map[gateway.ID]linkReport{s.cfg.Self: reportOf(s.ownLinks())}
	for id, answer := range answers {
		reports[id] = answer()
	}
	links := []api.GatewayLink{}
	for i, a := range gateways {
		for _, b := range gateways[i+1:] {
			links = append(links, linkBetween(a.Node, b.Node, reports))
		}
	}
	return links, nil
}

// askLinks queries the connected gateways for their links. For each gateway it returns a function that yields the
// reply.
func (s *Service) askLinks(ctx context.Context) map[gateway.ID]func() linkReport {
	answers := map[gateway.ID]func() linkReport{}
	for m := range s.cfg.Peers.View().All() {
		if !m.Linked() {
			s.links.Delete(m.ID)
			continue
		}
		p, _ := s.links.LoadOrStore(m.ID, &cache.Polled[linkReport]{})
		answers[m.ID] = p.(*cache.Polled[linkReport]).Start(ctx, func(ctx context.Context) linkReport {
			ends, err := kindLinks.Call(ctx, s.cfg.Mesh, m.ID, struct{}{})
			if err != nil {
				return nil
			}
			return reportOf(ends)
		})
	}
	return answers
}

// linkBetween combines what two gateways report of their link. If they disagree, the worse state counts.
func linkBetween(a, b gateway.ID, reports map[gateway.ID]linkReport) api.GatewayLink {
	link := api.GatewayLink{From: a.String(), To: b.String(), State: api.LinkDirect}
	atA, upAtA := reports[a][b]
	atB, upAtB := reports[b][a]
	switch relay := cmp.Or(atA.Relay, atB.Relay); {
	case reports[a] == nil && reports[b] == nil:
		link.State = api.LinkUnknown
	case reports[a] != nil && !upAtA, reports[b] != nil && !upAtB:
		link.State = api.LinkDown
		return link
	case !relay.IsZero():
		link.State = api.LinkRelayed
		link.Relay = relay.String()
	case atA.InTrunk || atB.InTrunk:
		link.State = api.LinkInTrunk
	case atA.Fallback || atB.Fallback:
		link.State = api.LinkFallback
	}
	if rtt := max(atA.RTT, atB.RTT); rtt > 0 {
		link.RoundTrip = request.Milliseconds(min(rtt, maxRoundTrip))
	}
	return link
}
