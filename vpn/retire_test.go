package vpn

import (
	"errors"
	"testing"

	"gatemesh/vpn/noise"
)

func TestRetiredKeysOnlyReceive(t *testing.T) {
	a, b, p, far := exporter(t)
	kp := p.current.Load()
	p.mu.Lock()
	p.next = newKeypair(p, kp.identity, new(noise.Keys), a.now(), false)
	p.mu.Unlock()
	if _, _, err := a.makeInitiation(p, p.endpoint.Load()); err != nil {
		t.Fatal(err)
	}
	a.RetireKeys()
	a.Unpause(p.Key)
	for name, kp := range map[string]*keypair{"current": kp, "unconfirmed": p.next} {
		if _, ok := kp.sealer.seal(make([]byte, keepaliveSize), 0); ok {
			t.Errorf("the %s keys still seal", name)
		}
	}
	if p.pending != nil {
		t.Error("a response to the old initiation would still be accepted")
	}
	if _, err := a.Export(p.Key, b.Incarnation(), false); !errors.Is(err, ErrNoCounterRange) {
		t.Errorf("Export of retired keys: %v, want %v", err, ErrNoCounterRange)
	}
	m, _ := far.sealer.seal(make([]byte, keepaliveSize), 0)
	wantOpen(t, "a message of the device", kp, m, opened)
}

func TestRetiredImportsAreNotUsed(t *testing.T) {
	a, b, p, _ := exporter(t)
	stored, inFlight := mustExport(t, a, b, p.Key), mustExport(t, a, b, p.Key)
	if _, err := b.Import(stored); err != nil {
		t.Fatal(err)
	}
	taken := b.imports.take(p.Key) // by a concurrent TakeOver
	if _, err := b.Import(mustExport(t, a, b, p.Key)); err != nil {
		t.Fatal(err)
	}
	b.RetireKeys()
	d, _ := b.cfg.Lookup(p.Key)
	if b.Activity(p.Key).HasImport {
		t.Error("RetireKeys has kept the stored import")
	}
	if b.useImport(b.newTakenOverPeer(d), d, taken, Route{}) {
		t.Error("useImport accepts an import that was taken before RetireKeys")
	}
	if _, err := b.Import(inFlight); !errors.Is(err, errIncarnation) {
		t.Errorf("Import of an export from before RetireKeys: %v, want %v", err, errIncarnation)
	}
	if _, err := b.Import(mustExport(t, a, b, p.Key)); err != nil {
		t.Fatalf("Import of a new export: %v", err)
	}
	if err := b.TakeOver(p.Key, Route{}); err != nil {
		t.Errorf("TakeOver with a new export: %v", err)
	}
}
