package mesh

import (
	"crypto/ed25519"
	"net/netip"
	"testing"

	"gatemesh/internal/gateway"
)

// Strangers that flush the list of refusals do not keep the long voucher from a peer that has refused this gateway.
func TestStrangersHideNoRefusal(t *testing.T) {
	key := make(ed25519.PublicKey, ed25519.PublicKeySize)
	id, addr := gateway.IDOf(key), netip.MustParseAddrPort("192.0.2.1:7946")
	m := &Mesh{peers: map[gateway.ID]*peer{id: {id: id}}}
	if m.isUnknownTo(id) {
		t.Error("unknown before the refusal")
	}
	no := &RefusedError{code: refusedAdmission}
	m.recordRefusal(addr, id, m.onRefusal(key, no), false)
	for i := range maxRefusals {
		m.recordRefusal(addr, gateway.ID{byte(i)}, no, true)
	}
	if !m.isUnknownTo(id) {
		t.Error("the refusal is forgotten")
	}
}
