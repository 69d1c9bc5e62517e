package node_test

import (
	"testing"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/node/api"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/vpntest"
)

// A device that has slept until its session ended returns to the gateway that has its masqueraded connections.
func TestWakeAtLastGateway(t *testing.T) {
	t.Parallel()
	for name, kind := range map[string]nodetest.Option{
		"roaming": nodetest.Behind(vpntest.PortKept), "proxied": nodetest.Behind(vpntest.Symmetric),
	} {
		with := withLongFleet
		if name == "roaming" {
			with = withFleet
		}
		with(t, name, 2, 0, func(f *fleet) {
			var boots []func(...nodetest.Option) *nodetest.Device
			var last []gateway.ID
			for i := range 6 {
				boots = append(boots, f.oldFile(i+1))
				f.devices = append(f.devices, f.repliesWithin(time.Second, boots[i](kind)))
				time.Sleep(time.Second)
			}
			for _, d := range f.devices {
				last = append(last, f.row(d).Owner)
				d.Close()
			}
			time.Sleep(10 * time.Minute)
			for _, i := range []int{5, 0, 3, 1, 4, 2} {
				d := f.repliesWithin(time.Second, boots[i](kind))
				time.Sleep(time.Second)
				if now := f.row(d).Owner; now != last[i] {
					f.t.Errorf("device %d was at %v, and has woken at %v; all: %v", i+1, last[i], now, last)
				}
			}
		})
	}
}

func TestNoProxyAfterLongSleep(t *testing.T) {
	t.Parallel()
	withLongFleet(t, "two hours", 2, 0, func(f *fleet) {
		symmetric := nodetest.Behind(vpntest.Symmetric)
		var boot func(...nodetest.Option) *nodetest.Device
		for i := 1; i == 1 || f.row(f.devices[i-2]).Proxy.IsZero(); i++ {
			if i > 20 {
				f.t.Fatal("no device is proxied")
			}
			boot = f.oldFile(i)
			f.devices = append(f.devices, f.repliesWithin(time.Second, boot(symmetric)))
			time.Sleep(time.Second)
		}
		for _, d := range f.devices {
			d.Close()
		}
		time.Sleep(2*time.Hour + time.Minute)
		d := f.repliesWithin(time.Second, boot(symmetric))
		time.Sleep(time.Second)
		if row := f.row(d); !row.Proxy.IsZero() {
			f.t.Errorf("the only device is proxied: %+v", row)
		}
	})
}

// A waking device reaches only its backup gateway at first. That gateway waits for the last gateway, unless that is drained.
func TestBackupWaitsForLastGateway(t *testing.T) {
	t.Parallel()
	for name, drained := range map[string]bool{"serving": false, "drained": true} {
		withFleet(t, name, 2, 0, func(f *fleet) {
			last, backup := f.gateways[0], f.gateways[1]
			private, file := f.Enrol(last, "laptop")
			time.Sleep(time.Second)
			boot := func() *nodetest.Device { return f.Connect(1, private, file, last, nodetest.Spares(last, backup)) }
			d := f.repliesWithin(time.Second, boot())
			time.Sleep(time.Second)
			if f.ownerOf(d) != last {
				f.t.Fatal("the device is not served by the gateway in its file")
			}
			d.Close()
			time.Sleep(10 * time.Minute)

			want := last
			if drained {
				want = backup
				succeeds(last.Drain(f.t.Context(), api.Drain{}))
				time.Sleep(time.Second)
			}
			f.Internet.Cut(d.Addr, last.Addr, true)
			d = boot()
			if replied := d.Ping(nodetest.Inner, 2*time.Second); replied != drained {
				f.t.Errorf("a reply within 2 s: %t", replied)
			}
			f.Internet.Cut(d.Addr, last.Addr, false)
			f.repliesWithin(5*time.Second, d)
			time.Sleep(time.Second)
			if got := f.ownerOf(d); got != want {
				f.t.Errorf("the device is at %s, want %s", got.Name, want.Name)
			}
		})
	}
}
