package vpn

import (
	"context"
	"errors"
	"net/netip"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/vpn/noise"
	"gatemesh/vpn/vpntest"
)

// fresh makes keys for p that are that old; as responder they wait for the device as next. far is the device's end.
func fresh(tb testing.TB, e *Engine, p *peer, age time.Duration, initiator bool) (kp, far *keypair) {
	tb.Helper()
	local, err := e.indices.reserve()
	if err != nil {
		tb.Fatal(err)
	}
	x, _ := vpntest.NewKey()
	y, _ := vpntest.NewKey()
	far = newKeypair(nil, nil, &noise.Keys{Send: y, Receive: x, Local: 9, Remote: local}, e.now()-age, !initiator)
	kp = newKeypair(p, e.identities.current(), &noise.Keys{Send: x, Receive: y, Local: local, Remote: 9}, e.now()-age, initiator)
	p.mu.Lock()
	defer p.mu.Unlock()
	p.install(kp)
	e.indices.put(kp)
	return kp, far
}

func mustImport(tb testing.TB, e *Engine, export []byte) {
	tb.Helper()
	if _, err := e.Import(export); err != nil {
		tb.Fatal(err)
	}
}

// wantOnlyKeypair checks that an import holds kp, and no other keypair.
func wantOnlyKeypair(t *testing.T, h *importedSession, kp *keypair) {
	t.Helper()
	if h == nil {
		t.Fatal("there is no import")
	}
	if h.n != 1 {
		t.Fatalf("the import has %d keypairs, want 1", h.n)
	}
	if got := h.pairs[0].local; got != kp.local {
		t.Fatalf("the imported keypair has the index %08x, want %08x", got, kp.local)
	}
}

// trio is three gateways, the first of which has a confirmed session of p's device.
func trio(tb testing.TB) (a, b, c *Engine, p *peer) {
	tb.Helper()
	devices := new([]Device)
	a, b, c = successorOf(tb, devices), successorOf(tb, devices), successorOf(tb, devices)
	p, _ = addSession(tb, a, netip.MustParseAddr("10.0.0.9"))
	*devices = append(*devices, Device{Key: p.Key, Addresses: p.addresses})
	return a, b, c, p
}

// Old keys whose counters overlap with an earlier import do not prevent the import of the new keys beside them.
func TestNewKeysAreImportedWithoutTheOldOnes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, b, c, p := trio(t)
		mustImport(t, b, mustExport(t, a, b, p.Key)) // subrange 1
		mustImport(t, c, mustExport(t, a, c, p.Key)) // subrange 2 of the same keys
		if err := b.TakeOver(p.Key, Route{Addr: deviceAddr}); err != nil {
			t.Fatal(err)
		}
		if _, err := c.Import(mustExport(t, b, c, p.Key)); !errors.Is(err, errOverlap) {
			t.Errorf("Import of current keys with lower counters = %v, want %v", err, errOverlap)
		}
		kp, _ := fresh(t, b, b.peer(p.Key), 0, true)
		mustImport(t, c, mustExport(t, b, c, p.Key))
		h := c.imports.take(p.Key)
		wantOnlyKeypair(t, h, kp)
		wantErased(t, "after the import", h, 1)
		if want := h.created[0] + RejectAfterTime; h.at != want {
			t.Errorf("the import expires at %v, want %v, with the new keys", h.at, want)
		}
	})
}

// A former serving gateway that still exports an old session does not displace the newer keys of its successor.
func TestExportOfFormerGatewayIsRefused(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, b, c, p := trio(t)
		old := p.current.Load()
		old.created -= 2 * MaxTransit
		q := b.addPeer(b.newTakenOverPeer(Device{Key: p.Key}))
		fresh(t, b, q, 0, true)
		newer := mustExport(t, b, c, p.Key)
		mustImport(t, c, mustExport(t, a, c, p.Key))
		mustImport(t, c, newer)
		if _, err := c.Import(mustExport(t, a, c, p.Key)); !errors.Is(err, errReplaced) {
			t.Errorf("Import of the older keys = %v, want %v", err, errReplaced)
		}
		old.created += 2*MaxTransit - MaxTransit/2 // now the time in transit can explain the difference in age
		mustImport(t, c, mustExport(t, a, c, p.Key))
	})
}

// A confirmation reported after the transfer of its session would look like one of new keys.
func TestConfirmationIsReportedBeforeFinalExport(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, b, p, _ := exporter(t)
		p.mu.Lock()
		a.markConfirmed(p, p.endpoint.Load())
		p.mu.Unlock()
		if _, err := a.Export(p.Key, b.Incarnation(), true); !errors.Is(err, ErrBusy) {
			t.Fatalf("final Export before the event is delivered = %v, want %v", err, ErrBusy)
		}
		if p.paused.Load() {
			t.Fatal("the refused export has paused the session")
		}
		ctx, cancel := context.WithCancel(t.Context())
		go a.notify(ctx)
		synctest.Wait()
		if _, err := a.Export(p.Key, b.Incarnation(), true); err != nil {
			t.Errorf("final Export after the event was delivered: %v", err)
		}
		cancel()
	})
}

// ImportedDevices are the devices of which there are imports.
func (e *Engine) ImportedDevices() []Key { return e.imports.devices() }
