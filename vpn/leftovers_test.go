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
			t.Fatal("no floor to be told")
		}
		a.Drop(p.Key)
		for due != 0 {
			time.Sleep(due - a.now())
			due = a.imports.expire(a.now())
		}
		if len(a.imports.unreported) != 0 || len(a.imports.records) != 0 {
			t.Error("kept for ever")
		}
	})
}

// TestRemovedDeviceLeavesNoSecret removes devices of which only what was derived is kept.
func TestRemovedDeviceLeavesNoSecret(t *testing.T) {
	for _, named := range []bool{true, false} {
		_, public := vpntest.NewKey()
		e := idle(t, Device{Key: public})
		forger := vpntest.NewForger(e.identities.current().Public, [][32]byte{public})
		d := newHandshakeMessage(forger.Next([16]byte{}), &vpntest.Endpoint{AddrPort: deviceAddr})
		e.handleHandshake(d)
		kept := e.staticSecrets.young[public]
		if kept == nil || kept.secret.IsZero() {
			t.Fatal("nothing is kept")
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
		// It is removed while a worker goes by what the store said before.
		e.cfg.Lookup = func(k Key) (Device, bool) {
			if e.cfg.Lookup = func(Key) (Device, bool) { return Device{}, false }; named {
				e.Refresh(k)
			} else {
				e.Refresh()
			}
			return there(k)
		}
		e.handleHandshake(d)
		if len(e.staticSecrets.young) != 0 {
			t.Error("kept by a worker that was late")
		}
	}
}

// TestEndedSessionLeavesItsSecret saves a device that returns one X25519, unless it was removed.
func TestEndedSessionLeavesItsSecret(t *testing.T) {
	e := idle(t)
	e.cfg.Bind = &recorder{Bind: e.cfg.Bind}
	k, enrolled := newScriptedDevice(t, e), true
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
		t.Errorf("%d of those that made room were overwritten", n)
	}
	if r.erase(); wiped() != len(all) {
		t.Errorf("%d were overwritten", wiped())
	}
}
