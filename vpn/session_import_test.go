package vpn

import (
	"net/netip"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/vpn/vpntest"
)

// promoted returns a session q at b with two keypairs. The previous keypair was taken over from a, and far is the device's
// end of it. The device has just confirmed the current keypair, although that is older: it has the given age.
func promoted(t *testing.T, age time.Duration) (a, b *Engine, q *peer, far *keypair) {
	t.Helper()
	a, b, p, far := exporter(t)
	q = b.addPeer(b.newTakenOverPeer(Device{Key: p.Key, Addresses: p.addresses}))
	next, _ := fresh(t, b, q, age, false)
	mustImport(t, b, mustExport(t, a, b, p.Key))
	if err := b.TakeOver(p.Key, Route{Addr: deviceAddr}); err != nil {
		t.Fatal(err)
	}
	b.confirmKeypair(next, newEndpoint(&vpntest.Endpoint{AddrPort: deviceAddr}))
	if q.current.Load() != next {
		t.Fatal("the confirmed keypair has not become current")
	}
	if q.previous == nil {
		t.Fatal("the keypair that was taken over is gone")
	}
	return a, b, q, far
}

// An export has the current keys first and no younger ones behind them.
func TestExportLeavesYoungerKeysOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, b, q, _ := promoted(t, 100*time.Millisecond)
		c := successorOf(t, new([]Device))
		c.cfg.Lookup = b.cfg.Lookup
		mustImport(t, c, mustExport(t, b, c, q.Key))
		wantOnlyKeypair(t, c.imports.take(q.Key), q.current.Load())
	})
}

// When the current keys end before the previous ones, the previous ones continue alone: they can be received under,
// taken over again and exported.
func TestPreviousKeysOutliveTheCurrentOnes(t *testing.T) {
	a, b, q, far := promoted(t, 100*time.Second)
	previous := q.previous
	b.fireTimers(q, b.now()+RejectAfterTime-50*time.Second)
	if q.current.Load() != previous || q.previous != nil {
		t.Fatalf("current %p, previous %p, want %p alone", q.current.Load(), q.previous, previous)
	}
	if b.Count() != 1 {
		t.Errorf("Count = %d, want 1", b.Count())
	}
	m, _ := far.sealer.seal(make([]byte, keepaliveSize), 0)
	if !b.receiveOne(m, deviceAddr) {
		t.Error("a message under the remaining keys was not accepted")
	}
	mustImport(t, b, mustExport(t, a, b, q.Key))
	if err := b.TakeOver(q.Key, Route{}); err != nil {
		t.Error(err)
	}
	b.fireTimers(q, b.now()+RejectAfterTime)
	if q.current.Load() != nil {
		t.Error("the expired keys are still current")
	}
	if b.Count() != 0 {
		t.Errorf("Count = %d after all keys have expired, want 0", b.Count())
	}
}

// wantNoHandshake checks that no handshake of Initiate is in progress.
func wantNoHandshake(t *testing.T, when string, p *peer) {
	t.Helper()
	if p.target != nil {
		t.Errorf("%s: initiations still go to %v", when, p.target.addr)
	}
	if p.timers.retransmit.Load() != 0 {
		t.Errorf("%s: a retransmission is still scheduled", when)
	}
}

// What was left of a device's earlier state neither ends nor hinders a session that is taken over.
func TestTakeOverRestartsTheSession(t *testing.T) {
	a, b, p, _ := exporter(t)
	q := b.addPeer(b.newTakenOverPeer(Device{Key: p.Key, Addresses: p.addresses}))
	q.timers.erase.Store(int64(b.now() + 5*time.Second)) // of keys that ended long ago
	q.timers.retransmit.Store(int64(b.now() + time.Second))
	q.target = newEndpoint(&vpntest.Endpoint{AddrPort: netip.MustParseAddrPort("198.51.100.1:1")})
	mustImport(t, b, mustExport(t, a, b, p.Key))
	if err := b.TakeOver(p.Key, Route{Addr: deviceAddr}); err != nil {
		t.Fatal(err)
	}
	if left := time.Duration(q.timers.erase.Load()) - b.now(); left < eraseAfter-time.Minute {
		t.Errorf("the session ends in %v, want about %v", left, eraseAfter)
	}
	wantNoHandshake(t, "after TakeOver", q)
	b.renew(q, b.now())
	if r, ok := b.initiations.take(); !ok || r.peer != q {
		t.Error("no new keys are asked for")
	}
}

// Pause ends a handshake of Initiate, also one that still waits for a worker, and Unpause does not restart it.
func TestPauseEndsInitiate(t *testing.T) {
	e := newStoppedEngine(t)
	p, _ := addSession(t, e, netip.MustParseAddr("10.0.0.9"))
	e.Initiate(p.Key, Route{Addr: netip.MustParseAddrPort("198.51.100.1:1")})
	e.Pause(p.Key)
	q, ok := e.initiations.take()
	if !ok {
		t.Fatal("Initiate has queued no initiation")
	}
	if _, begun := e.beginInitiation(p, q, Device{Key: p.Key}); begun {
		t.Error("an initiation that was queued before Pause begins")
	}
	wantNoHandshake(t, "after Pause", p)

	e.Initiate(p.Key, Route{Addr: netip.MustParseAddrPort("198.51.100.1:1")})
	q, _ = e.initiations.take()
	if _, begun := e.beginInitiation(p, q, Device{Key: p.Key}); !begun || p.target == nil {
		t.Fatal("Initiate after Pause begins no handshake")
	}
	e.Pause(p.Key)
	e.retrySoon(p)
	e.Unpause(p.Key)
	wantNoHandshake(t, "after Pause and Unpause", p)
}
