package events

import (
	"cmp"
	"context"
	"fmt"
	"strings"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
	"gatemesh/node/internal/service/members"
)

// StreamConfig holds the dependencies of a Stream. All fields are required.
type StreamConfig struct {
	Store  *cluster.Store
	Events *Broadcaster
	Now    func() time.Time
}

// Stream serves the events of a Broadcaster, with the names from the store.
type Stream struct {
	cfg   StreamConfig
	store *cluster.Store
}

// NewStream returns a Stream.
func NewStream(cfg StreamConfig) *Stream {
	return &Stream{cfg: cfg, store: cfg.Store}
}

// Routes connects each operation of this package to the method that implements it.
func (s *Stream) Routes(r *rpc.Router) {
	rpc.ServeStream(r, api.Monitor, s.Monitor)
}

// Monitor implements [api.Monitor].
func (s *Stream) Monitor(ctx context.Context, f func(api.Event) error) error {
	l, remove := s.cfg.Events.subscribe()
	defer remove()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-s.cfg.Events.closed:
			return nil
		case <-l.wake:
		}
		for _, e := range l.take(s.cfg.Now()) {
			if !s.completeEvent(&e) {
				continue
			}
			if err := f(e); err != nil {
				return err
			}
		}
	}
}

// completeEvent fills in names and change details from the store. A removed gateway or device gets no name. It returns
// false if the event should be skipped.
func (s *Stream) completeEvent(e *api.Event) (ok bool) {
	if k, err := model.ParseKey(e.DeviceID); err == nil && e.Device == "" {
		if d, err := s.store.Device(k); err == nil {
			e.Device = d.Name
		}
	}
	var g model.Gateway
	if e.GatewayID != "" {
		if found, err := s.store.FindGateway(e.GatewayID); err == nil {
			g = found
			e.Gateway = cmp.Or(e.Gateway, g.Name)
		}
	}
	switch e.Kind {
	case api.EventJoined:
		id, err := gateway.ParseID(e.GatewayID)
		if err != nil {
			return false
		}
		a, admitted := s.store.Admitted(id)
		e.Gateway = cmp.Or(e.Gateway, a.Name)
		if admitted {
			return true
		}
		e.Kind = api.EventReset
		if _, removed := s.store.Removed(id); removed {
			g, _ = s.store.Gateway(id) // on error, the name stays empty
			e.Kind = api.EventRemoved
			e.Gateway = g.Name
		}
		if v, evicted := s.store.Evicted(id); evicted {
			e.Kind = api.EventEvicted
			e.Gateway = cmp.Or(e.Gateway, v.Name)
		}
		return true
	case api.EventChanged:
		e.Text = fmt.Sprintf("%s, public %s, capacity %d, version %s",
			members.RoleOf(g.Standby), cmp.Or(g.Public, "none"), g.Capacity, cmp.Or(g.Version, "unknown"))
		return !g.Node.IsZero()
	case api.EventConflict:
		c, err := s.store.FindConflict(e.Text)
		if err != nil {
			e.Kind = api.EventResolved
			return true
		}
		e.Text = strings.Join(strings.Fields(fmt.Sprintf("%s %s %s %s %s", c.ID[:8], c.Reason, c.Ref.Kind,
			cmp.Or(c.Name, c.Ref.ID), c.Field)), " ")
	}
	return true
}
