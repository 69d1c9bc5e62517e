package service

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"gatemesh/cluster"
	"gatemesh/mesh"
	"gatemesh/node/api"
)

// kindDrain has a peer drain itself, or end that.
const kindDrain mesh.Method[drainRequest, drainReply] = "drain"

const (
	maxLeftBehind = 5000        // device names per drainReply, to fit mesh.MaxAnswer
	auditWait     = time.Second // a hung disk is a reason to drain, and must not block the drain
)

type drainRequest struct {
	Undo bool          `json:"undo"`
	By   cluster.Actor `json:"by"`
}

type drainReply struct {
	Drained api.Drained `json:"drained"`
	Refusal *api.Error  `json:"refusal"`
}

// Drain implements [api.DrainGateway].
func (s *Service) Drain(ctx context.Context, d api.Drain) (api.Drained, error) {
	r := s.running.Load()
	if d.Gateway != "" {
		g, err := s.store.FindGateway(d.Gateway)
		if err != nil {
			return api.Drained{}, gatewayError(d.Gateway, err)
		}
		if g.Node != s.self {
			return drainPeer(ctx, r.Mesh, g, d.Undo)
		}
	}
	return s.drainSelf(ctx, d.Undo)
}

// drainSelf drains this gateway or undoes the drain. It waits for the result until ctx ends; the drain continues regardless.
func (s *Service) drainSelf(ctx context.Context, undo bool) (api.Drained, error) {
	audit := func(action string) {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), auditWait)
		defer cancel()
		s.audit(ctx, action, fmt.Sprintf("gateway %s %s", s.membership.Self().Name, s.self))
	}
	if undo {
		audit("undrain")
		return api.Drained{Left: s.sessions.Undrain()}, nil
	}
	if err := s.sessions.CheckDrain(); err != nil {
		return api.Drained{}, err
	}
	audit("drain")
	return s.sessions.Drain(ctx), nil
}

func drainPeer(ctx context.Context, peers *mesh.Mesh, g cluster.Gateway, undo bool) (api.Drained, error) {
	by := cluster.ActorOf(ctx)
	by.Name = strings.ToValidUTF8(by.Name, "\uFFFD") // CBOR requires UTF-8; an account name may be in any encoding
	reply, err := kindDrain.Call(ctx, peers, mesh.GatewayID(g.Node), drainRequest{undo, by})
	const look = "`gatemesh gateway list` shows whether it runs, and whether it is draining"
	switch {
	case errors.Is(err, mesh.ErrNotLinked):
		return api.Drained{}, api.Errorf(api.Unavailable, look, "gateway %s is not connected to this one", g.Name)
	case err != nil:
		return api.Drained{}, api.Errorf(api.Unavailable, look, "no result from gateway %s: %.200v", g.Name, err)
	case reply.Refusal != nil:
		return api.Drained{}, api.Errorf(api.Unavailable, reply.Refusal.Hint, "gateway %s: %.200s", g.Name, reply.Refusal.Message)
	}
	return reply.Drained, nil
}

func (s *Service) onDrain(ctx context.Context, _ mesh.GatewayID, q drainRequest) (drainReply, error) {
	if q.By != (cluster.Actor{}) {
		ctx = cluster.WithActor(ctx, q.By)
	}
	drained, err := s.drainSelf(ctx, q.Undo)
	reply := drainReply{Drained: nameAtMost(drained, maxLeftBehind)}
	if err != nil && !errors.As(err, &reply.Refusal) {
		return drainReply{}, err
	}
	return reply, nil
}

// nameAtMost limits d to n device names, split evenly among the LeftBehind reasons, and counts the omitted devices.
func nameAtMost(d api.Drained, n int) api.Drained {
	for i, l := range d.LeftBehind {
		named := min(len(l.Devices), n/len(d.LeftBehind))
		d.LeftBehind[i].Devices, d.LeftBehind[i].Unnamed = l.Devices[:named], len(l.Devices)-named
	}
	return d
}
