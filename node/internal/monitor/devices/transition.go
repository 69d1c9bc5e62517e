package devices

import (
	"cmp"
	"context"
	"math"
	"slices"
	"strings"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/internal/printable"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/internal/session/core"
)

// kindTransitions requests the transitions that a gateway has recorded for some devices.
const kindTransitions mesh.Method[transitionRequest, transitionList] = "transitions"

const (
	maxTransitions = api.MaxTransitionDevices * core.MaxTransitions // in one reply
	maxText        = 200                                            // bytes of a phase or a reason
)

// Transition is a [core.Transition] as gateways exchange it. The phase and the reason are texts, so that a gateway can
// show those of any other version.
type Transition struct {
	Device  model.Key  `cbor:"1,keyasint"`
	Time    int64      `cbor:"2,keyasint"` // milliseconds since 1970
	Phase   string     `cbor:"3,keyasint"`
	Reason  string     `cbor:"4,keyasint"` // as from [core.Reason.String]
	Other   gateway.ID `cbor:"5,keyasint"` // zero: none, or unknown
	Proxy   gateway.ID `cbor:"6,keyasint"` // zero: none
	Repeats int        `cbor:"7,keyasint,omitempty"`

	gateway gateway.ID // the gateway that reported it
}

// Describe returns the API form of t. The name function maps a gateway's ID to its name.
func (t Transition) Describe(name func(gateway.ID) string) api.Transition {
	out := api.Transition{
		Time:    time.UnixMilli(t.Time).UTC(),
		Gateway: name(t.gateway),
		Phase:   t.Phase,
		Repeats: t.Repeats,
	}
	other := "another gateway"
	if !t.Other.IsZero() {
		other = name(t.Other)
	}
	out.Reason = strings.NewReplacer("SELF", out.Gateway, "GATEWAY", other).Replace(t.Reason)
	if !t.Proxy.IsZero() {
		out.Proxy = name(t.Proxy)
	}
	return out
}

type transitionRequest []model.Key

// Valid reports whether the request names at least one device, and not too many.
func (q *transitionRequest) Valid() bool { return len(*q) > 0 && len(*q) <= api.MaxTransitionDevices }

type transitionList []Transition

// Valid reports whether the list is within the size limit, and safe to encode as JSON and to print on a terminal.
func (l *transitionList) Valid() bool {
	return len(*l) <= maxTransitions && !slices.ContainsFunc(*l, func(t Transition) bool {
		return t.Time < 0 || t.Time >= year10000 || t.Repeats < 0 || t.Repeats >= math.MaxInt32 || !isText(t.Phase) ||
			!isText(t.Reason)
	})
}

func isText(s string) bool {
	return len(s) <= maxText && printable.Is(s)
}

// Transitions queries all linked gateways for the transitions of 1 to [api.MaxTransitionDevices] devices. It returns
// the transitions oldest first, by each gateway's own clock, and the gateways that gave a valid answer within a second,
// including this gateway. The caller owns the results.
func (c *Collector) Transitions(
	ctx context.Context, devices []model.Key,
) (all []Transition, answered map[gateway.ID]bool) {
	members := c.cfg.Peers.View().Linked()
	answers, errs := askAll(ctx, members, func(ctx context.Context, id gateway.ID) (transitionList, error) {
		return kindTransitions.Call(ctx, c.mesh, id, devices)
	})
	all, answered = c.export(c.cfg.Sessions.Transitions(devices...)), map[gateway.ID]bool{c.cfg.Self: true}
	for i, member := range members {
		if errs[i] != nil {
			c.cfg.Log.Debug("no transitions from a gateway", "id", member.ID, "err", errs[i])
			continue
		}
		answered[member.ID] = true
		for _, t := range answers[i] {
			t.gateway = member.ID
			all = append(all, t)
		}
	}
	slices.SortStableFunc(all, func(a, b Transition) int {
		return cmp.Or(cmp.Compare(a.Time, b.Time), a.gateway.Compare(b.gateway))
	})
	return all, answered
}

// OwnTransitions returns this gateway's newest n transitions of all devices, oldest first. The caller owns the slice.
func (c *Collector) OwnTransitions(n int) []Transition {
	return c.export(newest(c.cfg.Sessions.Transitions(), n))
}

// newest sorts transitions by time, and returns the last n.
func newest(all []core.Transition, n int) []core.Transition {
	slices.SortStableFunc(all, func(a, b core.Transition) int { return a.Time.Compare(b.Time) })
	return all[max(0, len(all)-n):]
}

func (c *Collector) onTransitionsRequest(
	_ context.Context, _ gateway.ID, devices transitionRequest,
) (transitionList, error) {
	return c.export(c.cfg.Sessions.Transitions(devices...)), nil
}

// export converts transitions of this gateway.
func (c *Collector) export(own []core.Transition) []Transition {
	out := make([]Transition, len(own))
	for i, t := range own {
		out[i] = Transition{
			Device:  t.Device,
			Time:    t.Time.UnixMilli(),
			Phase:   t.Phase.String(),
			Reason:  t.Reason.String(),
			Other:   t.Other,
			Proxy:   t.Proxy(),
			Repeats: t.Repeats,
			gateway: c.cfg.Self,
		}
	}
	return out
}
