package service

import (
	"cmp"
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/internal/session"
)

// maxQueuedEvents limits the event queue of one listener.
const maxQueuedEvents = 1024

// Events broadcasts events to all listeners; see [Service.Monitor].
type Events struct {
	// Keep, if not nil, receives every published event, even without listeners. It must be set before the first event
	// and must not block.
	Keep func(api.Event)

	now       func() time.Time
	closed    chan struct{}
	count     atomic.Int32 // number of listeners
	mu        sync.Mutex   // guards listeners
	listeners map[*listener]struct{}
}

// listener is the queue of one listener.
type listener struct {
	wake chan struct{} // capacity 1

	mu      sync.Mutex // guards the fields below
	queue   []api.Event
	dropped int // events dropped because the queue was full
}

// NewEvents returns Events without listeners.
func NewEvents(now func() time.Time) *Events {
	return &Events{now: now, closed: make(chan struct{}), listeners: map[*listener]struct{}{}}
}

// Close ends all calls of [Service.Monitor]. It must be called only once.
func (e *Events) Close() { close(e.closed) }

// Wanted reports whether there are listeners. If not, callers can skip building an event.
func (e *Events) Wanted() bool { return e.count.Load() > 0 }

// Publish timestamps an event and sends it to all listeners without blocking. Gateway and device IDs are resolved to
// names when the event is read.
func (e *Events) Publish(event api.Event) {
	if e.Keep != nil {
		e.Keep(event)
	}
	if !e.Wanted() {
		return
	}
	event.Time = e.now().UTC()
	e.mu.Lock()
	defer e.mu.Unlock()
	for l := range e.listeners {
		l.put(event)
	}
}

// PublishMember publishes that another gateway came up, failed or left. If doubtful is true, this gateway may itself be
// partitioned, so a failure is published as EventUnreachable.
func (e *Events) PublishMember(event mesh.Event, doubtful bool) {
	kind := ""
	switch event.Kind {
	case mesh.Up:
		kind = api.EventUp
	case mesh.Down:
		kind = api.EventFailed
		if doubtful {
			kind = api.EventUnreachable
		}
	case mesh.Left:
		kind = api.EventLeft
	default:
		return
	}
	e.Publish(api.Event{Kind: kind, Gateway: event.Member.Name, GatewayID: event.Member.ID.String()})
}

// PublishChanges publishes store changes made by any gateway. completeEvent fills in the details when the event is
// read.
func (e *Events) PublishChanges(refs []cluster.Ref) {
	if !e.Wanted() {
		return
	}
	for _, r := range refs {
		switch r.Kind {
		case "admission":
			e.Publish(api.Event{Kind: api.EventJoined, GatewayID: r.ID})
		case "gateway":
			e.Publish(api.Event{Kind: api.EventChanged, GatewayID: r.ID})
		case "conflict":
			e.Publish(api.Event{Kind: api.EventConflict, Text: r.ID})
		}
	}
}

// subscribe adds a listener and returns a function that removes it.
func (e *Events) subscribe() (l *listener, remove func()) {
	l = &listener{wake: make(chan struct{}, 1)}
	e.mu.Lock()
	defer e.mu.Unlock()
	e.listeners[l] = struct{}{}
	e.count.Add(1)
	return l, func() {
		e.mu.Lock()
		defer e.mu.Unlock()
		delete(e.listeners, l)
		e.count.Add(-1)
	}
}

func (l *listener) put(e api.Event) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.queue) < maxQueuedEvents {
		l.queue = append(l.queue, e)
	} else {
		l.dropped++
	}
	loop.Wake(l.wake)
}

// take empties the queue and returns its events. If any were dropped, a final event reports how many.
func (l *listener) take(now time.Time) []api.Event {
	l.mu.Lock()
	defer l.mu.Unlock()
	out := l.queue
	if l.dropped > 0 {
		out = append(out, api.Event{
			Time: now.UTC(), Kind: api.EventMissed, Count: l.dropped, Text: "events arrived faster than they were read",
		})
	}
	l.queue, l.dropped = nil, 0
	return out
}

// Monitor implements [api.Monitor].
func (s *Service) Monitor(ctx context.Context, f func(api.Event) error) error {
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
func (s *Service) completeEvent(e *api.Event) (ok bool) {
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
			e.Kind, e.Gateway = api.EventRemoved, g.Name
		}
		if v, evicted := s.store.Evicted(id); evicted {
			e.Kind, e.Gateway = api.EventEvicted, cmp.Or(e.Gateway, v.Name)
		}
		return true
	case api.EventChanged:
		e.Text = fmt.Sprintf("%s, public %s, capacity %d, version %s", roleOf(g.Standby), cmp.Or(g.Public, "none"),
			g.Capacity, cmp.Or(g.Version, "unknown"))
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

// Watchers poll counters, so they add no cost to writes or handshakes.
const (
	watchPoll = 250 * time.Millisecond
	watchBeat = 2 * time.Second
)

// storeVersion counts the changed entities of each topic.
type storeVersion struct{ devices, gateways, other uint64 }

// storeChanges maintains the storeVersion of a store.
type storeChanges struct {
	mu      sync.Mutex // guards version
	version storeVersion
}

func (c *storeChanges) count(refs []cluster.Ref) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, r := range refs {
		switch r.Kind {
		case "device":
			c.version.devices++
		case "gateway", "admission":
			c.version.gateways++
		default:
			c.version.other++
		}
	}
}

func (c *storeChanges) read() storeVersion {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.version
}

// gatewayVersion changes whenever a gateway is modified, comes up, goes down, or starts or stops accepting devices.
type gatewayVersion struct {
	stored uint64
	living string
}

func (s *Service) gatewayVersion(living []session.Gateway) gatewayVersion {
	var b []byte
	for _, g := range living {
		b = fmt.Append(append(b, g.Node[:]...), g.Takes, g.Capacity, g.Run)
	}
	return gatewayVersion{s.changes.read().gateways, string(b)}
}

// watched is the state of each topic.
type watched struct {
	storeVersion
	members   gatewayVersion
	turnover  uint64
	connected int // number of connected devices; it falls when session keys expire, which turnover does not count
}

func (s *Service) watched() watched {
	living := s.sessions.Gateways()
	w := watched{
		storeVersion: s.changes.read(), members: s.gatewayVersion(living), turnover: s.sessions.Table().Turnover(),
	}
	for _, g := range living {
		w.connected += g.Sessions
	}
	return w
}

// since returns the topics that differ between w and an earlier state.
func (w watched) since(was watched) []string {
	topics := []string{}
	add := func(topic string, changed bool) {
		if changed {
			topics = append(topics, topic)
		}
	}
	add(api.TopicDevices, w.devices != was.devices)
	add(api.TopicSessions, w.turnover != was.turnover || w.connected != was.connected)
	add(api.TopicGateways, w.members != was.members)
	add(api.TopicOther, w.other != was.other)
	return topics
}

// Watch implements [api.Watch].
func (s *Service) Watch(ctx context.Context, f func(api.ChangedTopics) error) error {
	tick := time.NewTicker(watchPoll)
	defer tick.Stop()
	was := s.watched()
	for quiet := watchBeat; ; quiet += watchPoll {
		is := s.watched()
		if topics := is.since(was); len(topics) > 0 || quiet >= watchBeat {
			if err := f(api.ChangedTopics{Topics: topics}); err != nil {
				return err
			}
			was, quiet = is, 0
		}
		select {
		case <-ctx.Done():
			return nil
		case <-s.cfg.Events.closed:
			return nil
		case <-tick.C:
		}
	}
}
