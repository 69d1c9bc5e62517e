package synthetic

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/mesh"
	"gatemesh/node/internal/peers"
	"gatemesh/vpn/netstack"
)

// A failed flow proves nothing, because its name or server may be dead. So a round of trials tries that destination, the
// suspect, again, and then the controls, which are known to have worked. One success clears the exit. Otherwise the exit is
// broken if another exit reaches the suspect, or if the controls have failed at two different servers or names.

const (
	trialWait  = 2 * time.Second        // limits the lookups and connections of one round
	trialDelay = 100 * time.Millisecond // between the starts of two trials, so that an early success saves the others
	// doubtTime is how long the failure of a destination that has never worked counts against an exit.
	doubtTime = 5 * time.Minute
)

// verdict is the result of a round. The zero value means that nothing speaks against the exit.
type verdict struct {
	state peers.ProbeState // see Health.Fault
	fault error
}

// trial is the result of an attempt to reach a destination.
type trial struct {
	err error
	// the server that does not answer, or the name that gets no answer; "" if the name has no server in the network
	silent string
}

var errReached = errors.New("the destination was reached")

// judge runs one round of trials.
func (h *Health) judge(ctx context.Context, n model.Network, e exitHealth) verdict {
	controls := h.controls(n, e)
	all := []destination{e.suspect}
	for _, to := range controls {
		if to != e.suspect {
			all = append(all, to)
		}
	}
	trials := make([]trial, len(all))
	others := h.otherExits(n)
	otherReaches := false

	g, ctx := errgroup.WithContext(ctx)
	own, cancel := context.WithTimeout(ctx, trialWait)
	defer cancel()
	for i, to := range all {
		g.Go(func() error {
			if i > 0 && loop.Sleep(own, time.Duration(i)*trialDelay) != nil {
				return nil
			}
			if trials[i] = h.try(own, to); trials[i].err == nil {
				return errReached // ends the round
			}
			return nil
		})
	}
	g.Go(func() error {
		otherReaches = loop.Sleep(ctx, trialDelay) == nil && h.anyReaches(ctx, others, e.suspect)
		return nil
	})
	if g.Wait() != nil {
		return verdict{}
	}
	if otherReaches {
		return verdict{peers.ProbeFailing, fmt.Errorf("%w, while another exit succeeds", trials[0].err)}
	}

	silent := map[string]bool{}
	for i, t := range trials {
		if t.silent != "" && slices.Contains(controls, all[i]) {
			silent[t.silent] = true
		}
	}
	switch {
	case trials[0].silent == "":
		return verdict{}
	case len(silent) > 1:
		return verdict{peers.ProbeFailing, fmt.Errorf("%w, and other names fail too", trials[0].err)}
	case len(others) > 0: // they fail too, so the server is the likelier cause
		return verdict{}
	case len(silent) == 1, time.Since(e.failed) < doubtTime:
		return verdict{peers.ProbeDoubtful, trials[0].err}
	}
	return verdict{}
}

// controls returns the destinations that show whether more than the suspect is out of reach.
func (h *Health) controls(n model.Network, e exitHealth) []destination {
	if len(e.reached) > 0 || e.suspect.Port != 0 { // a lookup says nothing about a connection
		return e.reached
	}
	var all []destination
	for _, name := range h.cfg.Names(n, maxReached) {
		all = append(all, destination{Name: name})
	}
	return all
}

// anyReaches reports whether one of the other exits reaches a destination.
func (h *Health) anyReaches(ctx context.Context, exits []gateway.ID, to destination) bool {
	ctx, cancel := context.WithTimeout(ctx, trialWait+trialPause)
	defer cancel()
	g, ctx := errgroup.WithContext(ctx)
	for _, id := range exits {
		g.Go(func() error {
			if reached, err := kindTry.Call(ctx, h.mesh, id, to); err == nil && reached {
				return errReached // ends the other calls
			}
			return nil
		})
	}
	return g.Wait() != nil
}

// kindTry is the mesh call that asks another exit whether it reaches a destination.
const kindTry mesh.Method[destination, bool] = "domain-try"

func (h *Health) onTry(ctx context.Context, _ gateway.ID, to destination) (bool, error) {
	ctx, cancel := context.WithTimeout(ctx, trialWait)
	defer cancel()
	return h.try(ctx, to).err == nil, nil
}

// try resolves a destination and connects to it, as for a device's flow. It sends no data.
func (h *Health) try(ctx context.Context, to destination) trial {
	n, ok := h.cfg.Domains().Match(to.Name)
	if !ok || !slices.Contains(n.Via, h.cfg.Self) {
		return trial{err: fmt.Errorf("this gateway is no exit for %.253q", to.Name)}
	}
	servers, err := h.cfg.Resolve(ctx, n, to.Name)
	switch {
	case err != nil:
		return trial{fmt.Errorf("resolve %s: %w", to.Name, err), to.Name}
	case len(servers) == 0:
		return trial{err: fmt.Errorf("%s has no permitted address", to.Name)}
	case to.Port == 0:
		return trial{}
	}
	c, _, err := netstack.DialFirst(ctx, h.cfg.Dial, "tcp", servers, to.Port)
	if err != nil {
		lowest := slices.MinFunc(servers, netip.Addr.Compare) // resolvers rotate the addresses
		return trial{fmt.Errorf("connect to %s: %w", to.Name, err), lowest.String()}
	}
	c.Close()
	return trial{}
}
