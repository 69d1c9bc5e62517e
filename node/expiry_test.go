package node_test

import (
	"sync/atomic"
	"testing"
	"time"

	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/vpntest"
)

// expireIn gives all devices an expiry, and returns it.
func (f *fleet) expireIn(d time.Duration) time.Time {
	at := time.Now().Add(d).Truncate(time.Second)
	change := api.DetailChange{Details: api.Details{Expires: new(at.Format(time.RFC3339))}}
	for _, d := range f.devices {
		change.Devices = append(change.Devices, d.Name)
	}
	if _, err := f.gateways[0].SetDetails(f.t.Context(), change); err != nil {
		f.t.Fatal(err)
	}
	time.Sleep(20 * time.Millisecond)
	return at
}

// wantServed checks that all devices get a reply, or none.
func (f *fleet) wantServed(want bool, when string) {
	f.t.Helper()
	for _, d := range f.devices {
		if d.Ping(nodetest.Inner, 20*time.Millisecond) != want {
			f.t.Fatalf("%s: %s is served: %v", when, d.Name, !want)
		}
	}
}

// retry has all devices send a handshake, as soon as their clients allow another.
func (f *fleet) retry() {
	time.Sleep(5 * time.Second)
	for _, d := range f.devices {
		d.Handshake(f.t)
	}
	time.Sleep(500 * time.Millisecond)
}

func TestExpiry(t *testing.T) {
	t.Parallel()
	withFleet(t, "proxied, with backup peers, in a failover, after a restart", 2, 0, func(f *fleet) {
		f.homes(2, f.gateways...)
		f.oldFiles(nodetest.Behind(vpntest.Symmetric))
		f.wantProxied(1)
		at := f.expireIn(4 * time.Second)
		time.Sleep(time.Until(at) - 100*time.Millisecond)
		f.wantServed(true, "just before")
		time.Sleep(time.Until(at) + time.Millisecond)
		seen := tap(f.World)
		f.wantServed(false, "at the expiry")
		f.gateways[0].Kill()
		time.Sleep(2 * time.Second)
		f.wantServed(false, "after a failover")
		f.gateways[0].Start()
		f.retry()
		f.wantServed(false, "after a restart")
		if n := len(seen.take(2)); n > 0 {
			f.t.Errorf("%d handshakes were answered", n)
		}
		f.expireIn(time.Hour)
		f.retry()
		f.wantServed(true, "after a renewal")
	})
	var step atomic.Int64
	stepped := func(c *node.Config) { c.Now = func() time.Time { return time.Now().Add(time.Duration(step.Load())) } }
	withFleet(t, "warnings, and a clock that steps", 1, 2, func(f *fleet) {
		wantWarning := func(n int) {
			f.t.Helper()
			if got := warning(f.t, f.gateways, "2 devices expire within 14 days, starting with d1"); got != n {
				f.t.Fatalf("%d warnings, want %d", got, n)
			}
		}
		f.expireIn(api.ExpiryWarning + 30*time.Second)
		f.last().Stop()
		f.last().Start(stepped)
		f.retry()
		wantWarning(0)
		step.Store(int64(time.Minute))
		f.retry()
		wantWarning(1)
		f.wantServed(true, "while they are warned of")
		step.Store(int64(api.ExpiryWarning + time.Minute))
		time.Sleep(1001 * time.Millisecond)
		f.wantServed(false, "a second after the step")
		step.Store(0)
		f.retry()
		f.wantServed(false, "after a step back")
		wantWarning(0)
		if soon, ended := f.Logged("devices expire soon"), f.Logged("devices expired"); soon != 1 || ended != 1 {
			f.t.Errorf("the warning was logged %d times, the expiry %d times", soon, ended)
		}
	}, stepped)
}
