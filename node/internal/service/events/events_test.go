package events

import (
	"context"
	"errors"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/node/api"
)

// A listener that does not read gets what fits, and is told how much it missed; the others get all.
func TestSlowListener(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		events := NewBroadcaster(time.Now)
		s := NewStream(StreamConfig{Events: events, Now: time.Now})
		events.Publish(api.Event{Kind: "nobody listens"})
		ctx, cancel := context.WithCancel(t.Context())
		block := make(chan struct{})
		var slow, fast []api.Event
		go func() {
			_ = s.Monitor(ctx, func(e api.Event) error { <-block; slow = append(slow, e); return nil })
		}()
		go func() { _ = s.Monitor(ctx, func(e api.Event) error { fast = append(fast, e); return nil }) }()
		synctest.Wait()
		const many = 3 * maxQueuedEvents
		for i := range many {
			events.Publish(api.Event{Kind: api.EventSteered, Text: strconv.Itoa(i)})
			synctest.Wait()
		}
		if len(fast) != many {
			t.Fatalf("the listener that reads got %d events, want %d", len(fast), many)
		}
		if got := fast[many-1].Text; got != strconv.Itoa(many-1) {
			t.Errorf("its last event is %s, want %d", got, many-1)
		}
		close(block)
		synctest.Wait()
		// The slow listener gets the event that it was blocked in, a full queue, and the count of the missed events.
		if len(slow) != 1+maxQueuedEvents+1 {
			t.Fatalf("the slow listener got %d events, want %d", len(slow), 1+maxQueuedEvents+1)
		}
		last := slow[len(slow)-1]
		if last.Kind != api.EventMissed {
			t.Errorf("the last event is %+v, want the count of missed events", last)
		}
		if want := many - maxQueuedEvents - 1; last.Count != want {
			t.Errorf("%d events are missed, want %d", last.Count, want)
		}
		if got := slow[maxQueuedEvents].Text; got != strconv.Itoa(maxQueuedEvents) {
			t.Errorf("the last queued event is %s, want %d", got, maxQueuedEvents)
		}
		cancel()
		synctest.Wait()
		if events.Wanted() {
			t.Error("events are still wanted")
		}
		if n := len(events.listeners); n > 0 {
			t.Errorf("%d listeners stay", n)
		}

		// Monitor ends with the error of its listener, or without an error when the gateway stops.
		gone := errors.New("gone")
		go events.Publish(api.Event{})
		time.AfterFunc(time.Second, func() { events.Publish(api.Event{}) })
		if err := s.Monitor(t.Context(), func(api.Event) error { return gone }); !errors.Is(err, gone) {
			t.Errorf("Monitor = %v, want the listener's error", err)
		}
		time.AfterFunc(time.Second, func() { events.Close() })
		if err := s.Monitor(t.Context(), func(api.Event) error { return nil }); err != nil {
			t.Errorf("Monitor = %v after Close, want nil", err)
		}
	})
}
