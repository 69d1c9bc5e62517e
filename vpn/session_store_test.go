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

// trio is three gateways, the first of which has a confirmed session of p's device.
func trio(tb testing.TB) (a, b, c *Engine, p *peer) {
	tb.Helper()
	devices := new([]Device)
	a, b, c = successorOf(tb, devices), successorOf(tb, devices), successorOf(tb, devices)
	p, _ = live(tb, a, netip.MustParseAddr("10.0.0.9"))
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
			t.Errorf("current keys below what is held: %v", err)
		}
		kp, _ := fresh(t, b, b.peer(p.Key), 0, true)
		mustImport(t, c, mustExport(t, b, c, p.Key))
		h := c.imports.take(p.Key)
		if h == nil || h.n != 1 || h.pairs[0].local != kp.local {
			t.Fatalf("held: %+v, want the new keys alone", h)
		}
		if h.pairs[1].send != (Key{}) || h.pairs[1].receive != (Key{}) {
			t.Error("the old keys are not erased")
		}
		if h.at != h.created[0]+RejectAfterTime {
			t.Errorf("held until %v, made at %v", h.at, h.created[0])
		}
	})
}

// A former owner that still exports an old session does not displace the newer keys of its successor.
func TestExportOfFormerOwnerIsRefused(t *testing.T) {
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
			t.Errorf("the former owner's export: %v", err)
		}
		old.created += 2*MaxTransit - MaxTransit/2 // what transit can make of keys made later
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
		if _, err := a.Export(p.Key, b.Incarnation(), true); !errors.Is(err, ErrBusy) || p.paused.Load() {
			t.Fatalf("before it is told: %v", err)
		}
		ctx, cancel := context.WithCancel(t.Context())
		go a.notify(ctx)
		synctest.Wait()
		if _, err := a.Export(p.Key, b.Incarnation(), true); err != nil {
			t.Errorf("afterwards: %v", err)
		}
		cancel()
	})
}

// ImportedDevices are the devices of which there are imports.
func (e *Engine) ImportedDevices() []Key { return e.imports.devices() }
