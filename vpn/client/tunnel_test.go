package client

import (
	"log/slog"
	"sync/atomic"
	"testing"

	"golang.zx2c4.com/wireguard/conn"
	"golang.zx2c4.com/wireguard/conn/bindtest"

	"gatemesh/vpn/vpntest"
)

// watchedBind calls opening whenever its socket is opened.
type watchedBind struct {
	conn.Bind
	opening func()
}

func (b *watchedBind) Open(port uint16) ([]conn.ReceiveFunc, uint16, error) {
	b.opening()
	return b.Bind.Open(port)
}

func TestChangeOfPortExcludesOtherChanges(t *testing.T) {
	bind := &watchedBind{bindtest.NewChannelBinds()[0], func() {}}
	tunnel, err := openTunnel(State{PrivateKey: key{1}}, newTap(vpntest.NewTUN(0), nil), bind, 0, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	defer tunnel.device.Close()
	var locked atomic.Bool
	bind.opening = func() {
		locked.Store(!tunnel.mu.TryLock())
		if !locked.Load() {
			tunnel.mu.Unlock()
		}
	}
	if err := tunnel.changePort(); err != nil {
		t.Fatalf("changePort() = %v, want nil", err)
	}
	if !locked.Load() {
		t.Error("changePort has opened the socket without the tunnel's mutex")
	}
}
