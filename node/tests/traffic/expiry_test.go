package traffic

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
func expireIn(f *nodetest.Fleet, d time.Duration) time.Time {
	at := time.Now().Add(d).Truncate(time.Second)
	change := api.DetailChange{Details: api.Details{Expires: new(at.Format(time.RFC3339))}}
	for _, d := range f.Devices {
		change.Devices = append(change.Devices, d.Name)
	}
	if _, err := f.Gateways[0].SetDetails(f.T.Context(), change); err != nil {
		f.T.Fatal(err)
	}
	time.Sleep(20 * time.Millisecond)
	return at
}

// retry has all devices send a handshake, as soon as their clients allow another.
func retry(f *nodetest.Fleet) {
	time.Sleep(5 * time.Second)
	for _, d := range f.Devices {
		d.Handshake(f.T)
	}
	time.Sleep(500 * time.Millisecond)
}

func TestExpiry(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "proxied, with backup peers, in a failover, after a restart", 2, 0, func(f *nodetest.Fleet) {
		f.AddHomes(2, f.Gateways...)
		f.AddOnePeerDevices(nodetest.Behind(vpntest.Symmetric))
		f.WantProxied(1)
		at := expireIn(f, 4*time.Second)
		time.Sleep(time.Until(at) - 100*time.Millisecond)
		f.WantServed(true, "just before")
		time.Sleep(time.Until(at) + time.Millisecond)
		seen := nodetest.NewTap(f.World)
		f.WantServed(false, "at the expiry")
		f.Gateways[0].Kill()
		time.Sleep(2 * time.Second)
		f.WantServed(false, "after a failover")
		f.Gateways[0].Start()
		retry(f)
		f.WantServed(false, "after a restart")
		if n := len(seen.Take(2)); n > 0 {
			f.T.Errorf("%d handshakes were answered", n)
		}
		expireIn(f, time.Hour)
		retry(f)
		f.WantServed(true, "after a renewal")
	})
	var step atomic.Int64
	stepped := func(c *node.Config) { c.Now = func() time.Time { return time.Now().Add(time.Duration(step.Load())) } }
	nodetest.WithFleet(t, "warnings, and a clock that steps", 1, 2, func(f *nodetest.Fleet) {
		wantWarning := func(n int) {
			f.T.Helper()
			if got := nodetest.Warning(f.T, f.Gateways, "2 devices expire within 14 days, starting with d1"); got != n {
				f.T.Fatalf("%d warnings, want %d", got, n)
			}
		}
		expireIn(f, api.ExpiryWarning+30*time.Second)
		f.Last().Stop()
		f.Last().Start(stepped)
		retry(f)
		wantWarning(0)
		step.Store(int64(time.Minute))
		retry(f)
		wantWarning(1)
		f.WantServed(true, "while they are warned of")
		step.Store(int64(api.ExpiryWarning + time.Minute))
		time.Sleep(1001 * time.Millisecond)
		f.WantServed(false, "a second after the step")
		step.Store(0)
		retry(f)
		f.WantServed(false, "after a step back")
		wantWarning(0)
		if soon, ended := f.Logged("devices expire soon"), f.Logged("devices expired"); soon != 1 || ended != 1 {
			f.T.Errorf("the warning was logged %d times, the expiry %d times", soon, ended)
		}
	}, stepped)
}
