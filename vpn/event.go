package vpn

import (
	"net/netip"
	"sync"
	"time"
)

// EventKind is the kind of an Event.
type EventKind int

const (
	// Answered: the gateway accepted an initiation of the device and is about to send the response. The device is not
	// known to have received it.
	Answered EventKind = iota + 1
	// Confirmed: new keys are in use; also reported after each rekey. As responder, the gateway received the first transport
	// message under the keys; as initiator, it received the response. With Imported set, the first message under the keys of a
	// takeover has arrived; this is reported once per takeover.
	Confirmed
	// Roamed: the confirmed route changed without new keys. Several changes may be reported as one.
	Roamed
	// Initiating: the gateway is about to send an initiation with the timestamp Event.Sent. It is sent after Notify returns.
	Initiating
	// HeardWhilePaused: a device that another gateway serves still sends to this one (see Pause and Export).
	HeardWhilePaused
	// Ended: a session that was confirmed, or started by Initiate, has ended.
	Ended
)

func (k EventKind) String() string {
	switch k {
	case Answered:
		return "answered"
	case Confirmed:
		return "confirmed"
	case Roamed:
		return "roamed"
	case Initiating:
		return "sent"
	case HeardWhilePaused:
		return "heard"
	case Ended:
		return "gone"
	}
	return "unknown"
}

// Event is passed to Config.Notify. The events of one device arrive one at a time, in the order in which they happened,
// and Ended comes before any event of its next session. Only Initiating comes from another goroutine, a handshake
// worker.
type Event struct {
	Kind       EventKind
	Device     Key
	Endpoint   netip.AddrPort // confirmed address, or invalid; for Answered and Initiating the destination of the message
	Local      netip.Addr     // of the Route to Endpoint
	Proxy      PartnerID      // of that Route
	Received   Timestamp      // latest TAI64N that any gateway is known to have received from the device
	ClockReset uint64         // the Device.ClockReset that Received belongs to
	Sent       Timestamp      // latest TAI64N that any gateway is known to have sent to it
	Initiator  bool           // the gateway started the handshake
	Index      uint32         // receiver index of the current keys; 0: none
	ClusterKey Key            // public cluster key with which the current keys were negotiated
	Imported   bool           // for Confirmed: the keys come from a takeover
	Dropped    bool           // for Ended: caused by Drop or Refresh; false: the keys expired or the handshake failed
	At         time.Time      // wall clock
}

func (e *Event) setRoute(to *endpoint) {
	r := to.route()
	e.Endpoint, e.Local, e.Proxy = r.Addr, r.Local, r.Proxy
}

// eventQueue buffers events for notify, so that Config.Notify never blocks the packet path or a lock holder. It holds at most a
// few events per handshake, because all address changes of a device share one event.
type eventQueue struct {
	wake chan struct{} // capacity 1

	mu     sync.Mutex // guards the field below
	events []*queuedEvent
}

// queuedEvent is an event that was not reported yet.
type queuedEvent struct {
	Event
	roamer *peer    // for Roamed: the peer whose address is read at delivery; else nil
	keys   *keypair // for Confirmed with new keys; else nil
}

func newEventQueue() *eventQueue { return &eventQueue{wake: make(chan struct{}, 1)} }

func (o *eventQueue) put(n *queuedEvent) {
	o.mu.Lock()
	o.events = append(o.events, n)
	o.mu.Unlock()
	wake(o.wake)
}

func (o *eventQueue) take() []*queuedEvent {
	o.mu.Lock()
	defer o.mu.Unlock()
	notices := o.events
	o.events = nil
	return notices
}

// current returns the event, updated with the device's current address.
func (n *queuedEvent) current() Event {
	p := n.roamer
	if p == nil {
		return n.Event
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.roamedEvent == n { // else a handshake was confirmed since; its event follows
		p.roamedEvent = nil
		n.setRoute(p.endpoint.Load())
	}
	return n.Event
}
