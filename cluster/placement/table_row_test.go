package placement

import (
	"net/netip"
	"reflect"
	"testing"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
)

func TestRowKeepsEveryField(t *testing.T) {
	want := Session{
		Device:    model.Key{1},
		Gateway:   gateway.ID{2},
		Term:      3,
		Claimed:   true,
		Resumed:   true,
		Released:  true,
		Index:     4,
		Previous:  5,
		Endpoint:  netip.MustParseAddrPort("192.0.2.6:7"),
		Proxy:     gateway.ID{8},
		Local:     netip.MustParseAddr("192.0.2.9"),
		Home:      gateway.ID{10},
		Roaming:   Fixed,
		Since:     time.UnixMilli(11).UTC(),
		Handshake: time.UnixMilli(12).UTC(),
		Silent:    time.UnixMilli(13).UTC(),
		Received:  [12]byte{14},
		Reset:     15,
		Sent:      [12]byte{16},
		Router:    Router{Term: 17},
	}
	for field, value := range reflect.ValueOf(want).Fields() {
		if value.IsZero() {
			t.Errorf("the test's session has a zero %s, want a value in every field", field.Name)
		}
	}
	r := row{device: want.Device, writer: &writerRows{writer: writer{node: want.Gateway}}}
	r.set(want)
	if got := r.session(); got != want {
		t.Errorf("session() = %+v, want %+v", got, want)
	}
}
