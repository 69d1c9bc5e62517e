package vpn

import (
	"reflect"
	"sync/atomic"
	"testing"

	"gatemesh/vpn/noise"
)

func (e *Engine) trunkSealer(id PartnerID) *sealer {
	return &e.trunkTo(id).member.Load().peer.current.Load().sealer
}

// TrunkUsesAES reports whether a trunk's current keys are for AES-GCM.
func (e *Engine) TrunkUsesAES(id PartnerID) bool {
	s := e.trunkSealer(id)
	s.mu.Lock()
	defer s.mu.Unlock()
	_, ok := s.aead.(*aesGCM)
	return ok
}

// TrunkCounter returns the counter of the next message under a trunk's current keys.
func (e *Engine) TrunkCounter(id PartnerID) *atomic.Uint64 { return &e.trunkSealer(id).next }

func TestPresharedKeysOfSuites(t *testing.T) {
	secret := Key{1}
	if *chaChaSuite.psk(secret) != noise.DeriveKey("gatemesh trunk v2", secret) {
		t.Error("the preshared key for ChaCha20-Poly1305 is not that of release 0.1.0")
	}
	if *aesSuite.psk(secret) == *chaChaSuite.psk(secret) {
		t.Error("both suites have the same preshared key")
	}
}

func TestEraseOverwritesAESKeys(t *testing.T) {
	kp := aesSuite.newKeypair(nil, nil, &noise.Keys{Send: Key{1}, Receive: Key{2}}, 0, true)
	c := kp.sealer.aead.(*aesGCM)
	inner := map[string]any{"block cipher": c.block, "GCM": c.AEAD}
	kp.erase()
	for name, part := range inner {
		v := reflect.ValueOf(part).Elem()
		if v.Type().Size() < uintptr(len(Key{})) {
			t.Errorf("the %s is laid out otherwise: its key is not overwritten any more", name)
		}
		if !v.IsZero() {
			t.Errorf("erase leaves the key in the %s", name)
		}
	}
}
