package api

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"time"
)

// Monitor streams each event that this gateway sees from now on, until the request ends or the gateway stops. If the
// client is too slow, events are dropped and replaced by one of kind EventMissed.
var Monitor = stream[Event]("GET /v1/events", viewers, "Stream events", beforeStart)

// Kinds of an event.
const (
	EventJoined        = "joined"      // a gateway was admitted to the cluster
	EventEvicted       = "evicted"     // a gateway was evicted
	EventRemoved       = "removed"     // a dead gateway was removed
	EventReset         = "reset"       // a gateway left the cluster permanently
	EventRotated       = "rotated"     // this gateway uses a new key, or removed an old one
	EventUp            = "up"          // a gateway is connected
	EventFailed        = "failed"      // a gateway failed
	EventUnreachable   = "unreachable" // a gateway and most others stopped responding, so this one may be isolated
	EventLeft          = "left"        // a gateway stopped
	EventChanged       = "changed"     // name, public address, capacity, role or version of a gateway changed
	EventReady         = "ready"       // this gateway serves devices
	EventUnready       = "unready"     // this gateway accepts no devices, for the reason in Text
	EventProbe         = "probe"       // this gateway's probe is failing but it keeps its devices, or that state has ended
	EventSteered       = "steered"     // a device's handshake was forwarded to the gateway
	EventConnected     = "connected"   // a device completed a handshake with this gateway
	EventExpired       = "expired"     // devices have expired
	EventTakenOver     = "taken over"  // this gateway took over devices of the gateway
	EventDraining      = "draining"    // this gateway moves its devices to others
	EventDrained       = "drained"     // this gateway has moved its devices
	EventConflict      = "conflict"    // two gateways made conflicting changes
	EventResolved      = "resolved"    // a conflict was resolved
	EventAlert         = "alert"       // replication to a gateway has a problem, or devices expire soon
	EventAlertResolved = "alert ended" // the problem is over
	EventFiring        = "firing"      // the cluster has raised an alert
	EventSolved        = "solved"      // an alert was resolved
	EventMissed        = "missed"      // events were dropped: the client reads too slowly
)

// Event is an event that a gateway has observed.
type Event struct {
	Time      time.Time `json:"time"`
	Kind      string    `json:"kind"`
	Gateway   string    `json:"gateway,omitempty"` // its name; "" if the event is about none
	GatewayID string    `json:"gateway_id,omitempty"`
	Device    string    `json:"device,omitempty"` // its name; "" if the event is about none
	DeviceID  string    `json:"device_id,omitempty"`
	Count     int       `json:"count,omitempty"` // devices, or dropped events
	Text      string    `json:"text,omitempty"`  // human-readable details
}

// maxEvent bounds what a client reads of one event, in bytes.
const maxEvent = 64 << 10

// Stream is an operation whose response is an endless sequence of values.
type Stream[T any] struct{ *Operation }

func stream[T any](pattern string, who Audience, summary string, options ...option) Stream[T] {
	o := op[None, T](pattern, who, summary, options...)
	o.Stream = true
	return Stream[T]{o.Operation}
}

// Call passes each value to f. It returns nil when ctx ends or the gateway stops.
func (o Stream[T]) Call(ctx context.Context, c *Client, f func(T) error) error {
	resp, err := c.send(ctx, o.Method, o.Path, nil)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	lines := &io.LimitedReader{R: resp.Body}
	d := json.NewDecoder(lines)
	for {
		lines.N = maxEvent
		var e T
		if err := d.Decode(&e); err != nil {
			if ctx.Err() != nil || errors.Is(err, io.EOF) && lines.N > 0 {
				return nil // cancelled, or the gateway is stopping
			}
			return fmt.Errorf("events of the gateway: %w", err)
		}
		joinLines(&e)
		if err := f(e); err != nil {
			return err
		}
	}
}

// Watch streams a Change at once, after changes (at most four times a second), and at least every two seconds. It ends as
// Monitor does.
var Watch = stream[Change]("GET /v1/changes", staff, "Stream change notifications", httpsOnly)

// Topics of a [Change].
const (
	TopicDevices  = "devices"  // a device was added, changed or removed
	TopicSessions = "sessions" // a device has connected, moved or disconnected
	TopicGateways = "gateways"
	TopicOther    = "other" // settings, users, tokens, keys, conflicts
)

// Change lists the topics that changed since the previous Change. A Change without topics is a heartbeat.
type Change struct {
	Topics []string `json:"topics"`
}

// Serve serves values as JSON: as server-sent events to a client that accepts them, else one per line.
func (o Stream[T]) Serve(mux *Router, stream func(context.Context, func(T) error) error) {
	mux.add(o.Operation, func(w http.ResponseWriter, r *http.Request) error {
		contentType, format := "application/x-ndjson", "%s\n"
		if strings.Contains(r.Header.Get("Accept"), "text/event-stream") {
			contentType, format = "text/event-stream", "data: %s\n\n"
		}
		w.Header().Set("Content-Type", contentType)
		w.Header().Set("X-Accel-Buffering", "no") // or nginx buffers the stream
		rc := http.NewResponseController(w)
		if err := rc.Flush(); err != nil { // the client waits for the header
			return err
		}
		err := stream(r.Context(), func(v T) error {
			b, err := json.Marshal(v)
			if err != nil {
				return err
			}
			if _, err := fmt.Fprintf(w, format, b); err != nil {
				return err
			}
			return rc.Flush()
		})
		if err != nil && r.Context().Err() == nil {
			mux.log.Debug("request", "route", o.String(), "err", err) // the client has disconnected
		}
		return nil
	})
}
