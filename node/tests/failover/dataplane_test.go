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
	refuse  atomic.Bool // no other one can be had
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
			if !d.Ping(nodetest.Inner, time.Second) {
				t.Fatalf("%s: no reply", d.Name)
			}
			devices = append(devices, d)
		}
		before := nodetest.Count(t, devices, a, b)
		if before["a"] == 0 {
			t.Fatalf("devices at %v", before)
		}

		dev.current.Load().Close()
		if longest := nodetest.LongestSilence(devices, 5*time.Second); longest > 300*time.Millisecond {
			t.Errorf("silent for %v", longest)
		}
		if after := nodetest.Count(t, devices, a, b); after["a"] != before["a"] || dev.opened.Load() != 2 || !a.Ready(2) {
			t.Errorf("devices were at %v, are at %v", before, after)
		}

		dev.refuse.Store(true)
		dev.current.Load().Close()
		if longest := nodetest.LongestSilence(devices, 10*time.Second); longest > 2*time.Second {
			t.Errorf("silent for %v though another gateway is there", longest)
		}
		if after := nodetest.Count(t, devices, b); after["b"] != 8 || a.Ready(2) {
			t.Errorf("devices at %v", after)
		}
		d := w.Device(9, "d9", b, b) // b answers it, and does not pass it on to a
		if !d.Ping(nodetest.Inner, time.Second) {
			t.Error("a new device is not served")
		}

		dev.refuse.Store(false)
		w.Wait("the gateway is back", 6*time.Second, func() bool { return a.Ready(2) })
		time.Sleep(time.Second)
		for i := 10; i < 14; i++ {
			d := w.Device(i, fmt.Sprintf("d%d", i), b, b)
			if !d.Ping(nodetest.Inner, time.Second) {
				t.Fatalf("%s: no reply", d.Name)
			}
			devices = append(devices, d)
		}
		if longest := nodetest.LongestSilence(devices, 5*time.Second); longest > 300*time.Millisecond {
			t.Errorf("silent for %v", longest)
		}
		if after := nodetest.Count(t, devices, a); after["a"] != 4 {
			t.Errorf("the gateway that is back got %v of 4 new devices", after)
		}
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
		if !d.Ping(nodetest.Inner, time.Second) {
			t.Fatal("no reply")
		}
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
		if a.Ready(1) || d.Ping(nodetest.Inner, time.Second) {
			t.Error("ready without a port")
		}
		thief.Close()
		time.Sleep(6 * time.Second)
		if !a.Ready(1) || !d.Ping(nodetest.Inner, time.Second) {
			t.Error("not back")
		}
	})
}
