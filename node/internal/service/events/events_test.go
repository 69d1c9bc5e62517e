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
		if len(fast) != many || fast[many-1].Text != strconv.Itoa(many-1) {
			t.Errorf("one that reads got %d", len(fast))
		}
		close(block)
		synctest.Wait()
		// The first one was under way while the others waited.
		if len(slow) != 1+maxQueuedEvents+1 {
			t.Fatalf("one that does not read got %d", len(slow))
		}
		last := slow[len(slow)-1]
		if last.Kind != api.EventMissed || last.Count != many-maxQueuedEvents-1 ||
			slow[maxQueuedEvents].Text != strconv.Itoa(maxQueuedEvents) {
			t.Errorf("%+v after %+v", last, slow[maxQueuedEvents])
		}
		cancel()
		synctest.Wait()
		if events.Wanted() || len(events.listeners) > 0 {
			t.Error("listeners stay")
		}
		gone := errors.New("gone")
		go events.Publish(api.Event{})
		time.AfterFunc(time.Second, func() { events.Publish(api.Event{}) })
		if err := s.Monitor(t.Context(), func(api.Event) error { return gone }); !errors.Is(err, gone) {
			t.Errorf("an error of the listener: %v", err)
		}
		time.AfterFunc(time.Second, func() { events.Close() })
		if err := s.Monitor(t.Context(), func(api.Event) error { return nil }); err != nil {
			t.Errorf("when the gateway stops: %v", err)
		}
	})
}
