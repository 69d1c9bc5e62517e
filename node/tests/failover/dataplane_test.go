package failover

import (
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"golang.zx2c4.com/wireguard/tun"

	"gatemesh/node"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/vpntest"
)

// breakable gives a gateway a TUN device that the test can remove.
type breakable struct {
	current atomic.Pointer[vpntest.TUN]
	refuse  atomic.Bool // open fails
	opened  atomic.Int64
}

func (b *breakable) open() (tun.Device, error) {
	if b.refuse.Load() {
		return nil, errors.New("no such device")
	}
	b.opened.Add(1)
	b.current.Store(vpntest.NewEchoTUN(0))
	return b.current.Load(), nil
}

func (b *breakable) config(cfg *node.Config) {
	cfg.TUN, _ = b.open()
	cfg.OpenTUN = b.open
}

// If its TUN device vanishes and can be opened again, a gateway continues after a moment, without handshakes. If it
// cannot, its devices move to the others, and it serves again once the device opens.
func TestTUNVanishes(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 5)
		a, b := w.Gateway(1, "a"), w.Gateway(2, "b")
		dev := new(breakable)
		a.Start(dev.config)
		time.Sleep(300 * time.Millisecond)
		b.Start()
		w.WaitReady(6*time.Second, a, b)
		var devices []*nodetest.Device
		for i := 1; i <= 8; i++ {
			d := w.Device(i, fmt.Sprintf("d%d", i), a, a)
			wantReply(t, d)
			devices = append(devices, d)
		}
		before := nodetest.Count(t, devices, a, b)
		if before["a"] == 0 {
			t.Fatalf("the devices are at %v, want some at a", before)
		}

		// The TUN device vanishes, and opens again.
		dev.current.Load().Close()
		wantAtMost(t, "the longest silence", nodetest.LongestSilence(devices, 5*time.Second), 300*time.Millisecond)
		wantEqual(t, "the number of devices at a", nodetest.Count(t, devices, a, b)["a"], before["a"])
		wantEqual(t, "the number of opened TUN devices", dev.opened.Load(), 2)
		wantEqual(t, "a.Ready(2)", a.Ready(2), true)

		// It vanishes, and does not open again.
		dev.refuse.Store(true)
		dev.current.Load().Close()
		wantAtMost(t, "the longest silence without a TUN device", nodetest.LongestSilence(devices, 10*time.Second), 2*time.Second)
		wantEqual(t, "the number of devices at b", nodetest.Count(t, devices, b)["b"], 8)
		wantEqual(t, "a.Ready(2) without a TUN device", a.Ready(2), false)
		d := w.Device(9, "d9", b, b) // b answers it, and does not pass it on to a
		if !d.Ping(nodetest.Inner, time.Second) {
			t.Error("a new device is not served")
		}

		dev.refuse.Store(false)
		w.Wait("the gateway is back", 6*time.Second, func() bool { return a.Ready(2) })
		time.Sleep(time.Second)
		for i := 10; i < 14; i++ {
			d := w.Device(i, fmt.Sprintf("d%d", i), b, b)
			wantReply(t, d)
			devices = append(devices, d)
		}
		wantAtMost(t, "the longest silence after a's return", nodetest.LongestSilence(devices, 5*time.Second), 300*time.Millisecond)
		wantEqual(t, "the number of new devices at a", nodetest.Count(t, devices, a)["a"], 4)
	})
}

// The same for the socket. The only gateway of a cluster keeps its sessions until its port opens again.
func TestSocketFails(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 6)
		a := w.Gateway(1, "a")
		bind := w.Internet.Bind(a.Addr)
		dev := new(breakable)
		a.Start(dev.config, func(cfg *node.Config) { cfg.Bind = bind })
		w.WaitReady(6*time.Second, a)
		d := w.Device(1, "d1", a, a)
		wantReply(t, d)
		thief := w.Internet.Bind(a.Addr)
		for tries := 1; ; tries++ { // the gateway may open its port again first
			bind.Close()
			_, _, err := thief.Open(nodetest.DevicePort)
			if err == nil {
				break
			}
			if tries == 100 {
				t.Fatal(err)
			}
		}
		time.Sleep(20 * time.Second)
		wantEqual(t, "Ready without a port", a.Ready(1), false)
		wantEqual(t, "Ping without a port", d.Ping(nodetest.Inner, time.Second), false)
		thief.Close()
		time.Sleep(6 * time.Second)
		wantEqual(t, "Ready after the port is free", a.Ready(1), true)
		wantReply(t, d)
	})
}
