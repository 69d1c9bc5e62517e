package mesh

import (
	"crypto/ed25519"
	"net/netip"
	"slices"
	"testing"
	"time"

	"gatemesh/internal/gateway"
)

// Strangers that flush the list of refusals do not keep the long voucher from a peer that has refused this gateway.
func TestStrangersHideNoRefusal(t *testing.T) {
	key := make(ed25519.PublicKey, ed25519.PublicKeySize)
	id := gateway.IDOf(key)
	addr := netip.MustParseAddrPort("192.0.2.1:7946")
	m := &Mesh{peers: map[gateway.ID]*peer{id: {id: id}}}
	if m.isUnknownTo(id) {
		t.Error("before the refusal, isUnknownTo() = true, want false")
	}
	refused := &RefusedError{code: refusedAdmission}
	m.recordRefusal(addr, id, m.onRefusal(key, refused), false)
	for i := range maxRefusals {
		m.recordRefusal(addr, gateway.ID{byte(i)}, refused, true)
	}
	if !m.isUnknownTo(id) {
		t.Error("after the refusals of strangers, isUnknownTo() = false, want true")
	}
}

// A former member has one entry, which strangers cannot flush, and which says for how long it has been dialing.
func TestRefusalsOfAFormerMember(t *testing.T) {
	m := &Mesh{}
	id := gateway.ID{0xff}
	began := time.Now()
	refuse := func(host byte, after time.Duration) {
		addr := netip.AddrPortFrom(netip.AddrFrom4([4]byte{192, 0, 2, host}), 7946)
		m.addRefusal(Refusal{Addr: addr, ID: id, ByUs: true, At: began.Add(after), code: refusedEvicted})
	}
	wantSince := func(want time.Duration) {
		t.Helper()
		own := slices.DeleteFunc(m.Refusals(), func(r Refusal) bool { return r.ID != id })
		if len(own) != 1 || own[0].Since.Sub(began) != want {
			t.Errorf("the former member's refusals are %+v, want one series that begins %v after the start", own, want)
		}
	}
	refuse(1, 0)
	for i := range maxRefusals {
		m.addRefusal(Refusal{ID: gateway.ID{byte(i)}, ByUs: true, At: began, code: refusedAdmission})
	}
	refuse(2, time.Minute)
	wantSince(0)
	refuse(2, time.Hour)
	wantSince(time.Hour)
}

// Copies names a process only while it is refused as a copy: not for another reason, and not after it has stopped dialing.
func TestCopiesListsOnlyCurrentCopies(t *testing.T) {
	id := gateway.ID{1}
	addr := netip.MustParseAddrPort("192.0.2.1:7946")
	for _, c := range []struct {
		name   string
		isCopy bool
		age    time.Duration
		want   []Copy
	}{
		{name: "a copy", isCopy: true, want: []Copy{{ID: id, Addr: addr}}},
		{name: "a copy that has stopped", isCopy: true, age: copyExpiry},
		{name: "another refusal"},
	} {
		m := &Mesh{refusals: []Refusal{{ID: id, Addr: addr, At: time.Now().Add(-c.age), isCopy: c.isCopy}}}
		if got := m.Copies(); !slices.Equal(got, c.want) {
			t.Errorf("%s: Copies() = %v, want %v", c.name, got, c.want)
		}
	}
}
