package cluster

import (
	"bytes"
	"context"
	"fmt"
	"net/netip"
	"testing"
	"time"

	"gatemesh/cluster/model"
)

// Timestamps survive a restart, only grow, and are removed with their device.
func TestSaveTimestamps(t *testing.T) {
	cfg := Config{Dir: t.TempDir(), Node: testNode(0), Log: quiet}
	s, stop := start(t, cfg)
	withPool(t, s, "10.0.0.0/24")
	ctx := context.Background()
	add(t, s, "d0", testKey(0))
	add(t, s, "d1", testKey(1))
	digest := s.Digest()
	check(t, s.SaveContacts(ctx, map[model.Key]model.Contact{testKey(0): {Received: taiOf(5)}, testKey(1): {Received: taiOf(6)}, testKey(2): {Received: taiOf(7)}}))
	check(t, s.SaveContacts(ctx, map[model.Key]model.Contact{testKey(0): {Received: taiOf(4)}}))
	check(t, s.SaveContacts(ctx, nil))
	if !bytes.Equal(digest, s.Digest()) {
		t.Error("SaveContacts has changed the digest, want timestamps to stay local")
	}
	stop()
	s = open(t, cfg)
	want := func(device int, n byte) {
		t.Helper()
		if a, _ := s.Access(testKey(device)); a.Received != taiOf(n) {
			t.Errorf("timestamp of device %d = %x, want %x", device, a.Received, taiOf(n))
		}
	}
	want(0, 5)
	want(1, 6)
	want(2, 0) // never added
	wantEqual(t, "LastSeen of a device is zero after a restart", s.LastSeen(testKey(0)).IsZero(), false)
	wantEqual(t, "LastSeen of an unknown key is zero", s.LastSeen(testKey(2)).IsZero(), true)
	check(t, s.RemoveDevice(ctx, testKey(1)))
	want(1, 0)
	want(0, 5)
	if before := s.Now(); s.Now().Before(before) {
		t.Error("time goes back")
	}
}

// taiOf returns a TAI64N that ends with n.
func taiOf(n byte) (b model.Received) {
	b.Timestamp[11] = n
	return b
}

func TestTimestampOfEarlierVersion(t *testing.T) {
	want := taiOf(5)
	wantEqual(t, "decodeReceived of a bare timestamp", decodeReceived(want.Timestamp[:]), want)
}

// A route is written only if it has changed or is an hour old. It survives a restart, and goes with its session or its device.
func TestSaveRoutes(t *testing.T) {
	cfg := Config{Dir: t.TempDir(), Node: testNode(0), Log: quiet}
	s, stop := start(t, cfg)
	withPool(t, s, "10.0.0.0/24")
	route := model.LastRoute{
		Endpoint:  netip.MustParseAddrPort("[2001:db8::1]:7"),
		Local:     netip.MustParseAddr("2001:db8::2"),
		Entry:     testNode(1),
		Handshake: time.Unix(1e9, 0),
	}
	for i := range 3 {
		add(t, s, fmt.Sprint("d", i), testKey(i))
	}
	for i := range 4 {
		check(t, s.SaveContacts(t.Context(), map[model.Key]model.Contact{testKey(i): {Route: route}}))
	}
	save := func(c model.Contact) (committed bool) {
		_, before := s.Usage()
		check(t, s.SaveContacts(t.Context(), map[model.Key]model.Contact{testKey(0): c}))
		_, after := s.Usage()
		return after != before
	}
	route.Handshake = route.Handshake.Add(routeRefresh / 2)
	wantEqual(t, "an unchanged route is written", save(model.Contact{Route: route}), false)
	wantEqual(t, "a contact without a route is written", save(model.Contact{}), false)
	route.Handshake = route.Handshake.Add(routeRefresh / 2)
	wantEqual(t, "an old route is refreshed", save(model.Contact{Route: route}), true)
	check(t, s.SaveContacts(t.Context(), map[model.Key]model.Contact{testKey(1): {Ended: true}}))
	check(t, s.RemoveDevice(t.Context(), testKey(2)))
	stop()
	routes, err := open(t, cfg).LastRoutes()
	check(t, err)
	if got := routes[testKey(0)]; len(routes) != 1 || replacesRoute(got, route) {
		t.Errorf("routes %v, want only %v", routes, route)
	}
}
