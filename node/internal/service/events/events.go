// Package events tells listeners what happens in a cluster. A [Stream] sends single events, and a [Watcher] only says
// which topics have changed.
package events

import (
	"sync"
	"sync/atomic"
	"time"

	"gatemesh/cluster"
	"gatemesh/internal/loop"
	"gatemesh/mesh"
	"gatemesh/node/api"
)

// maxQueuedEvents limits the event queue of one listener.
const maxQueuedEvents = 1024

// Broadcaster sends events to all listeners; see [Stream.Monitor].
type Broadcaster struct {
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

// NewBroadcaster returns a Broadcaster without listeners.
func NewBroadcaster(now func() time.Time) *Broadcaster {
	return &Broadcaster{now: now, closed: make(chan struct{}), listeners: map[*listener]struct{}{}}
}

// Close ends all calls of [Stream.Monitor]. It must be called only once.
func (e *Broadcaster) Close() { close(e.closed) }

// Wanted reports whether there are listeners. If not, callers can skip building an event.
func (e *Broadcaster) Wanted() bool { return e.count.Load() > 0 }

// Publish timestamps an event and sends it to all listeners without blocking. Gateway and device IDs are resolved to
// names when the event is read.
func (e *Broadcaster) Publish(event api.Event) {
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
func (e *Broadcaster) PublishMember(event mesh.Event, doubtful bool) {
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
func (e *Broadcaster) PublishChanges(refs []cluster.Ref) {
	if !e.Wanted() {
		return
	}
	for _, r := range refs {
		switch r.Kind {
		case cluster.KindAdmission:
			e.Publish(api.Event{Kind: api.EventJoined, GatewayID: r.ID})
		case cluster.KindGateway:
			e.Publish(api.Event{Kind: api.EventChanged, GatewayID: r.ID})
		case cluster.KindConflict:
			e.Publish(api.Event{Kind: api.EventConflict, Text: r.ID})
		}
	}
}

// subscribe adds a listener and returns a function that removes it.
func (e *Broadcaster) subscribe() (l *listener, remove func()) {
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
			Time:  now.UTC(),
			Kind:  api.EventMissed,
			Count: l.dropped,
			Text:  "events arrived faster than they were read",
		})
	}
	l.queue = nil
	l.dropped = 0
	return out
}
