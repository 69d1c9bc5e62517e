package failover

import (
	"testing"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/internal/testenv"
	"gatemesh/node/api"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/vpntest"
)

// A device that has slept until its session ended returns to the gateway that has its masqueraded connections.
func TestWakeAtLastGateway(t *testing.T) {
	testenv.SkipUnlessLong(t, "a variant of TestBackupWaitsForLastGateway")
	t.Parallel()
	for name, kind := range map[string]nodetest.Option{
		"roaming": nodetest.Behind(vpntest.PortKept), "proxied": nodetest.Behind(vpntest.Symmetric),
	} {
		with := nodetest.WithLongFleet
		if name == "roaming" {
			with = nodetest.WithFleet
		}
		with(t, name, 2, 0, func(f *nodetest.Fleet) {
			var boots []func(...nodetest.Option) *nodetest.Device
			var last []gateway.ID
			for i := range 6 {
				boots = append(boots, f.OnePeerDevice(i+1))
				f.Devices = append(f.Devices, f.RepliesWithin(time.Second, boots[i](kind)))
				time.Sleep(time.Second)
			}
			for _, d := range f.Devices {
				last = append(last, f.Row(d).Owner)
				d.Close()
			}
			time.Sleep(10 * time.Minute)
			for _, i := range []int{5, 0, 3, 1, 4, 2} {
				d := f.RepliesWithin(time.Second, boots[i](kind))
				time.Sleep(time.Second)
				if now := f.Row(d).Owner; now != last[i] {
					f.T.Errorf("device %d was at %v, and has woken at %v; all: %v", i+1, last[i], now, last)
				}
			}
		})
	}
}

func TestNoProxyAfterLongSleep(t *testing.T) {
	t.Parallel()
	nodetest.WithLongFleet(t, "two hours", 2, 0, func(f *nodetest.Fleet) {
		symmetric := nodetest.Behind(vpntest.Symmetric)
		var boot func(...nodetest.Option) *nodetest.Device
		for i := 1; i == 1 || f.Row(f.Devices[i-2]).Proxy.IsZero(); i++ {
			if i > 20 {
				f.T.Fatal("no device is proxied")
			}
			boot = f.OnePeerDevice(i)
			f.Devices = append(f.Devices, f.RepliesWithin(time.Second, boot(symmetric)))
			time.Sleep(time.Second)
		}
		for _, d := range f.Devices {
			d.Close()
		}
		time.Sleep(2*time.Hour + time.Minute)
		d := f.RepliesWithin(time.Second, boot(symmetric))
		time.Sleep(time.Second)
		if row := f.Row(d); !row.Proxy.IsZero() {
			f.T.Errorf("the only device is proxied: %+v", row)
		}
	})
}

// A waking device reaches only its backup gateway at first. That gateway waits for the last gateway, unless that is drained.
func TestBackupWaitsForLastGateway(t *testing.T) {
	t.Parallel()
	for name, drained := range map[string]bool{"serving": false, "drained": true} {
		run := nodetest.WithFleet
		if drained {
			run = nodetest.WithLongFleet
		}
		run(t, name, 2, 0, func(f *nodetest.Fleet) {
			last, backup := f.Gateways[0], f.Gateways[1]
			private, file := f.Enrol(last, "laptop")
			time.Sleep(time.Second)
			boot := func() *nodetest.Device { return f.Connect(1, private, file, last, nodetest.Spares(last, backup)) }
			d := f.RepliesWithin(time.Second, boot())
			time.Sleep(time.Second)
			if ownerOf(f, d) != last {
				f.T.Fatal("the device is not served by the gateway in its file")
			}
			d.Close()
			time.Sleep(10 * time.Minute)

			want := last
			if drained {
				want = backup
				nodetest.Must(last.Drain(f.T.Context(), api.Drain{}))
				time.Sleep(time.Second)
			}
			f.Internet.Cut(d.Addr, last.Addr, true)
			d = boot()
			if replied := d.Ping(nodetest.Inner, 2*time.Second); replied != drained {
				f.T.Errorf("a reply within 2 s: %t", replied)
			}
			f.Internet.Cut(d.Addr, last.Addr, false)
			f.RepliesWithin(5*time.Second, d)
			time.Sleep(time.Second)
			if got := ownerOf(f, d); got != want {
				f.T.Errorf("the device is at %s, want %s", got.Name, want.Name)
			}
		})
	}
}
