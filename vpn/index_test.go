package vpn

import (
	"testing"
	"time"
)

// TestImportedKeysAreFoundLast stops a takeover between recording its keys and publishing them.
func TestImportedKeysAreFoundLast(t *testing.T) {
	a, b, p, far := exporter(t)
	for range 3 {
		a.receiveOne(sealed(t, far, ""), deviceAddr)
	}
	if _, err := b.Import(mustExport(t, a, b, p.Key)); err != nil {
		t.Fatal(err)
	}
	there := b.cfg.Lookup
	b.cfg.Lookup = func(k Key) (Device, bool) {
		b.imports.mu.Lock()
		return there(k)
	}
	done := make(chan error)
	go func() { done <- b.TakeOver(p.Key, Route{}) }()
	var kp *keypair
	for kp == nil {
		time.Sleep(time.Millisecond)
		if q := b.peer(p.Key); q != nil {
			kp = q.current.Load()
		}
	}
	time.Sleep(5 * time.Millisecond) // time for the takeover to publish the keys too early
	if b.indices.get(kp.local) != nil {
		t.Error("the keys can be found by index before their minimum counters are known")
	}
	if n := kp.opener.minForSuccessor(); n != 3 {
		t.Errorf("the keys accept counters from %d, want 3", n)
	}
	if !kp.imported.Load() || kp.confirmed.Load() {
		t.Errorf("the keys are imported: %v, confirmed: %v; want true, false", kp.imported.Load(), kp.confirmed.Load())
	}
	b.imports.mu.Unlock()
	if err := <-done; err != nil {
		t.Fatal(err)
	}
	if b.indices.get(kp.local) != kp {
		t.Error("after TakeOver the keys cannot be found by index")
	}
}
