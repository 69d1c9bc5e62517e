package service

import (
	"context"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster"
	"gatemesh/mesh"
	"gatemesh/node/api"
)

// kindPool is the mesh call that checks whether a peer's host can route the prefix in the request. The reply is the reason why
// not, or empty if it can.
const kindPool mesh.Method[[]byte, []byte] = "pool"

// poolWait is the timeout for the replies.
const poolWait = 2 * time.Second

// checkNewPool refuses a prefix that any gateway's host already uses. A gateway that does not reply reports a collision later,
// when it receives the prefix.
func (s *Service) checkNewPool(ctx context.Context, prefix string) error {
	r, err := s.started()
	if err != nil {
		return err
	}
	refusal := func(gateway string, answer []byte) error {
		if len(answer) == 0 {
			return nil
		}
		return api.Errorf(api.Invalid, "choose another prefix", "gateway %s refuses: %.400q", gateway, answer)
	}
	ctx, cancel := context.WithTimeout(ctx, poolWait)
	defer cancel()
	answer, err := s.onPool(ctx, mesh.GatewayID(s.self), []byte(prefix))
	if err != nil {
		return err
	}
	if err := refusal(s.membership.Self().Name, answer); err != nil {
		return err
	}
	var g errgroup.Group
	for _, m := range r.Mesh.Members() {
		g.Go(func() error {
			answer, _ := kindPool.Call(ctx, r.Mesh, m.ID, []byte(prefix))
			return refusal(m.Name, answer)
		})
	}
	return g.Wait()
}

func (s *Service) onPool(_ context.Context, _ mesh.GatewayID, payload []byte) ([]byte, error) {
	r, err := s.started()
	if err != nil {
		return nil, err
	}
	prefix, err := cluster.ParsePool(string(payload))
	if err != nil {
		return nil, err
	}
	if reason := r.CheckPool(prefix); reason != nil {
		return []byte(reason.Error()), nil
	}
	return nil, nil
}
