package cluster

import (
	"context"
	"crypto/ed25519"
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"
	"testing"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
)

func TestNode(t *testing.T) {
	n := gateway.IDOf(testSigner(0).Public().(ed25519.PublicKey))
	text, err := json.Marshal(map[string]gateway.ID{"n": n})
	check(t, err)
	var back map[string]gateway.ID
	check(t, json.Unmarshal(text, &back))
	if back["n"] != n || len(n.String()) != 32 || n.IsZero() || !(gateway.ID{}).IsZero() {
		t.Errorf("%s", text)
	}
	for _, bad := range []string{"", n.String()[1:], n.String() + "0", "X" + n.String()[1:], "ABCDEF" + n.String()[6:]} {
		if _, err := gateway.ParseID(bad); err == nil {
			t.Errorf("%q was read", bad)
		}
	}
}

func TestAdmissions(t *testing.T) {
	ctx := context.Background()
	a, b := openReplica(t, 0), openReplica(t, 1)
	key := testSigner(1).Public().(ed25519.PublicKey)
	at := time.UnixMilli(1_795_000_000_123).UTC()
	want := Admission{Key: key, Name: "berlin", Sponsor: testNode(0), At: at}
	check(t, a.Admit(ctx, want))
	check(t, a.Admit(ctx, Admission{Key: testSigner(2).Public().(ed25519.PublicKey), Name: "aachen", At: at}))
	if err := a.Admit(ctx, Admission{Key: key[1:]}); !errors.Is(err, model.ErrInvalidKey) {
		t.Error(err)
	}
	if err := a.Admit(ctx, Admission{Key: key, Name: string(make([]byte, 256))}); !errors.Is(err, ErrTooLarge) {
		t.Error(err)
	}
	pull(t, storeState{b}, storeState{a})
	got, ok := b.Admitted(gateway.IDOf(key))
	got.statement = nil // see TestLineage
	if !ok || fmt.Sprint(got) != fmt.Sprint(want) {
		t.Errorf("got %v, %v", got, ok)
	}
	if _, ok := b.Admitted(testNode(7)); ok {
		t.Error(ok)
	}
	all := b.Admissions()
	if len(all) != 2 || all[0].Name != "aachen" {
		t.Error(all)
	}
	// An admission under another node's ID is ignored.
	check(t, a.update(ctx, func(tx *tx) error {
		e, err := tx.Entity(admissionRef(gateway.IDOf(key)))
		if err != nil {
			return err
		}
		return tx.Put(admissionRef(testNode(7)), fieldAdmission, e.Value(fieldAdmission))
	}))
	if _, ok := a.Admitted(testNode(7)); ok {
		t.Error("a foreign key was admitted")
	}
}

func TestGateways(t *testing.T) {
	ctx := context.Background()
	a, b := openReplica(t, 0), openReplica(t, 1)
	g := model.Gateway{
		Node: testNode(0), Name: "berlin", Public: "vpn.example.org:51820",
		Mesh:     []netip.AddrPort{netip.MustParseAddrPort("192.0.2.1:7946"), netip.MustParseAddrPort("[2001:db8::1]:7946")},
		Capacity: 1024, OS: "linux", Arch: "arm64", Hostname: "gw1", Version: "0.1.0", Started: wallStart,
	}
	check(t, a.PutGateway(ctx, g))
	before := a.Digest()
	check(t, a.PutGateway(ctx, g))
	if string(before) != string(a.Digest()) {
		t.Error("fields that stand were written again")
	}
	pull(t, storeState{b}, storeState{a})
	// Both sides of a partition change different fields: both changes are kept.
	mine, theirs := g, g
	mine.Version = "0.2.0"
	theirs.Public = "other.example.org:1"
	check(t, a.PutGateway(ctx, mine))
	check(t, b.PutGateway(ctx, theirs))
	check(t, b.PutGateway(ctx, model.Gateway{Node: testNode(1), Name: "aachen"}))
	converge(t, a, b)
	same(t, a, b)
	want := mine
	want.Public = theirs.Public
	got, err := b.Gateway(g.Node)
	if err != nil || fmt.Sprint(got) != fmt.Sprint(want) {
		t.Errorf("got %v, want %v, %v", got, want, err)
	}
	all := a.Gateways()
	if len(all) != 2 || all[0].Name != "aachen" {
		t.Error(all, err)
	}
	for _, text := range []string{"berlin", g.Node.String(), g.Node.String()[:16]} {
		if got, err := a.FindGateway(text); err != nil || got.Node != g.Node {
			t.Errorf("%q: %v, %v", text, got, err)
		}
	}
	var ambiguous *AmbiguousError
	if _, err := a.FindGateway(g.Node.String()[:8]); !errors.As(err, &ambiguous) || len(ambiguous.IDs) != 2 {
		t.Error(err)
	}
	for _, err := range []error{second(a.FindGateway("nobody")), second(a.Gateway(testNode(9))), a.PutGateway(ctx, model.Gateway{})} {
		if !errors.Is(err, model.ErrNotFound) {
			t.Error(err)
		}
	}
}

func TestAddresses(t *testing.T) {
	pool, ula := netip.MustParsePrefix("100.64.0.0/10"), netip.MustParsePrefix("fd12:3456:789a:1::/64")
	if got := []netip.Addr{GatewayAddress(pool), GatewayAddress(ula)}; got[0] != addr("100.64.0.1") || got[1] != addr("fd12:3456:789a:1::1") {
		t.Error(got)
	}
	free := func(netip.Addr) bool { return false }
	seen := map[netip.Addr]bool{}
	for i := range 500 {
		k := testKey(i)
		a, err := Allocate(pool, k, free)
		check(t, err)
		b, _ := Allocate(pool, k, func(x netip.Addr) bool { return x == a })
		a6 := Address6(ula, k)
		if !pool.Contains(a) || a == b || !pool.Contains(b) || !ula.Contains(a6) || seen[a6] {
			t.Fatal(a, b, a6)
		}
		seen[a6] = true
	}
	// Addresses are part of the format and must never change.
	if a, _ := Allocate(pool, model.Key{1}, free); a != addr(goldenIPv4) || Address6(ula, model.Key{1}) != addr(goldenIPv6) {
		t.Error(a, Address6(ula, model.Key{1}))
	}
	for text, ok := range map[string]bool{
		"10.0.0.0/8": true, "100.64.0.0/10": true, "192.168.1.0/29": true,
		"10.0.0.0/7": false, "192.168.1.0/30": false, "192.168.1.1/24": false, "fd00::/64": false,
		"224.0.0.0/8": false, "127.0.0.0/8": false, "169.254.0.0/16": false, "0.0.0.0/8": false, "240.0.0.0/8": false,
	} {
		var bad *model.PoolError
		if err := model.ValidatePool(netip.MustParsePrefix(text)); (err == nil) != ok || (err != nil && !errors.As(err, &bad)) {
			t.Errorf("%s: %v", text, err)
		}
	}
	if err := model.ValidatePool(netip.Prefix{}); err == nil {
		t.Error("the zero prefix is no pool")
	}
}

const (
	goldenIPv4 = "100.118.189.249"
	goldenIPv6 = "fd12:3456:789a:1:73fa:49f0:c53d:dc7d"
)
