package vpn

import (
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/vpn/noise"
	"gatemesh/vpn/vpntest"
)

// TestMinCountersOfADeadSuccessorEnd exports to a gateway that never asks for minimum counters again.
func TestMinCountersOfADeadSuccessorEnd(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, b, p, far := exporter(t)
		mustExport(t, a, b, p.Key)
		a.receiveOne(sealed(t, far, ""), deviceAddr)
		due := a.imports.expire(a.now())
		if len(a.imports.unreported) != 1 {
			t.Fatal("no minimum counter waits to be reported")
		}
		a.Drop(p.Key)
		for due != 0 {
			time.Sleep(due - a.now())
			due = a.imports.expire(a.now())
		}
		if len(a.imports.unreported) != 0 || a.imports.records.Len() != 0 {
			t.Error("the minimum counters are kept after the last deadline")
		}
	})
}

// A device without a session has only its cached secret. Refresh erases it, whether or not it names the device.
func TestRemovedDeviceLeavesNoSecret(t *testing.T) {
	for _, named := range []bool{true, false} {
		_, public := vpntest.NewKey()
		e := newStoppedEngine(t, Device{Key: public})
		forger := vpntest.NewForger(e.identities.current().Public, [][32]byte{public})
		d := newHandshakeMessage(forger.Next([16]byte{}), &vpntest.Endpoint{AddrPort: deviceAddr})
		e.handleHandshake(d)
		kept := e.staticSecrets.young[public]
		if kept == nil || kept.secret.IsZero() {
			t.Fatal("the initiation has left no cached secret")
		}
		there := e.cfg.Lookup
		e.cfg.Lookup = func(Key) (Device, bool) { return Device{}, false }
		if named {
			e.Refresh(public)
		} else {
			e.Refresh()
		}
		if len(e.staticSecrets.young) != 0 || !kept.secret.IsZero() {
			t.Error("the secret of a removed device is kept")
		}

		// The device is removed while a worker still has the store's earlier answer.
		e.cfg.Lookup = func(k Key) (Device, bool) {
			e.cfg.Lookup = func(Key) (Device, bool) { return Device{}, false }
			if named {
				e.Refresh(k)
			} else {
				e.Refresh()
			}
			return there(k)
		}
		e.handleHandshake(d)
		if len(e.staticSecrets.young) != 0 {
			t.Error("a late worker has cached the secret of a removed device")
		}
	}
}

// TestEndedSessionLeavesItsSecret saves a device that returns one X25519, unless it was removed.
func TestEndedSessionLeavesItsSecret(t *testing.T) {
	e := newStoppedEngine(t)
	e.cfg.Bind = &recorder{Bind: e.cfg.Bind}
	k := newScriptedDevice(t, e)
	enrolled := true
	e.cfg.Lookup = func(k Key) (Device, bool) { return Device{Key: k}, enrolled }
	e.handleHandshake(k.initiation(t))
	e.Drop(k.Public)
	if kept, _ := e.staticSecrets.get(k.Public); kept.secret != k.secret {
		t.Error("the secret is not kept")
	}
	e.handleHandshake(k.initiation(t))
	if e.peer(k.Public) == nil {
		t.Fatal("the device has not returned")
	}
	enrolled = false
	e.Refresh(k.Public)
	if _, kept := e.staticSecrets.get(k.Public); kept {
		t.Error("the secret of a removed device is kept")
	}
}

func TestClosingErasesSecrets(t *testing.T) {
	var r staticSecretCache
	var all []*cachedSecret
	secret := someSecret(t)
	for i := range uint32(3 * maxCachedSecrets) {
		var k Key
		le.PutUint32(k[:], i)
		r.put(&peer{Remote: &noise.Remote{Key: k}, secret: secret})
		all = append(all, r.young[k])
	}
	wiped := func() (n int) {
		for _, d := range all {
			if d.secret.IsZero() {
				n++
			}
		}
		return n
	}
	if n := wiped(); n != maxCachedSecrets {
		t.Errorf("%d displaced secrets were overwritten, want %d", n, maxCachedSecrets)
	}
	r.erase()
	if n := wiped(); n != len(all) {
		t.Errorf("after erase, %d secrets are overwritten, want all %d", n, len(all))
	}
}
