package rpc_test

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"

	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
)

// telling is a gateway that sends some events, and then ends the stream.
type telling struct {
	events []api.Event
}

func (s telling) Routes(r *rpc.Router) { rpc.ServeStream(r, api.Monitor, s.Monitor) }

func (s telling) Monitor(_ context.Context, f func(api.Event) error) error {
	for _, e := range s.events {
		if err := f(e); err != nil {
			return err
		}
	}
	return nil
}

// subscribe calls listener with each event of a gateway that sends events.
func subscribe(t *testing.T, events []api.Event, listener func(api.Event) error) error {
	return rpc.Subscribe(t.Context(), answering(t, telling{events: events}, 0), api.Monitor, listener)
}

func TestMonitor(t *testing.T) {
	events := []api.Event{{Kind: api.EventUp, Gateway: "a"}, {Kind: api.EventMissed, Count: 7}}
	var got []api.Event
	if err := subscribe(t, events, func(e api.Event) error { got = append(got, e); return nil }); err != nil {
		t.Fatalf("Subscribe: %v", err)
	}
	if !slices.Equal(got, events) {
		t.Errorf("Subscribe delivers %+v, want %+v", got, events)
	}
}

func TestMonitorEndsWithListenersError(t *testing.T) {
	gone := errors.New("gone")
	if err := subscribe(t, []api.Event{{Kind: api.EventUp}}, func(api.Event) error { return gone }); !errors.Is(err, gone) {
		t.Errorf("Subscribe = %v, want the listener's error", err)
	}
}

func TestMonitorRefusesHugeEvent(t *testing.T) {
	huge := []api.Event{{Text: strings.Repeat("x", 1<<20)}}
	if subscribe(t, huge, func(api.Event) error { return nil }) == nil {
		t.Error("Subscribe accepts an event of 1 MiB, want an error")
	}
}
