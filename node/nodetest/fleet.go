package nodetest

import (
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/node"
)

// A Fleet is one cluster with connected devices. A test may change both lists.
type Fleet struct {
	*World
	T        *testing.T
	Gateways []*Gateway
	Devices  []*Device
}

// WithFleet runs a parallel subtest on the fake clock, with ready gateways a, b, ... and connected devices d1, d2, ...
// The functions in last alter the configuration of the last gateway.
func WithFleet(t *testing.T, name string, gateways, devices int, test func(*Fleet), last ...func(*node.Config)) {
	t.Run(name, func(t *testing.T) {
		t.Parallel()
		synctest.Test(t, func(t *testing.T) {
			f := &Fleet{World: New(t, 12), T: t}
			for i := range gateways {
				g := f.Gateway(i+1, string(rune('a'+i)))
				f.Gateways = append(f.Gateways, g)
				if i == gateways-1 {
					g.Start(last...)
				} else {
					g.Start()
				}
			}
			if gateways > 0 {
				f.WaitReady(15*time.Second, f.Gateways...)
				f.Devices = Connected(t, f.World, devices, f.Gateways[0])
			}
			test(f)
		})
	})
}

// WithLongFleet is [WithFleet] for a variant that only a long run has; see [testenv.Long].
func WithLongFleet(t *testing.T, name string, gateways, devices int, test func(*Fleet), last ...func(*node.Config)) {
	if !testenv.Long() {
		t.Run(name, func(t *testing.T) { testenv.SkipUnlessLong(t, "a further case") })
		return
	}
	WithFleet(t, name, gateways, devices, test, last...)
}

// Last returns the last of f.Gateways.
func (f *Fleet) Last() *Gateway { return f.Gateways[len(f.Gateways)-1] }

// Grow starts one more gateway, and waits until it has joined.
func (f *Fleet) Grow() {
	n := len(f.Gateways)
	f.Gateways = append(f.Gateways, f.Gateway(n+1, string(rune('a'+n))))
	f.Last().Start()
	f.WaitReady(15*time.Second, f.Gateways...)
}

// Three starts three gateways within a second, with nothing but the same key.
func Three(t *testing.T, w *World) (a, b, c *Gateway) {
	t.Helper()
	a, b, c = w.Gateway(1, "a"), w.Gateway(2, "b"), w.Gateway(3, "c")
	for _, g := range []*Gateway{a, b, c} {
		g.Start()
		time.Sleep(300 * time.Millisecond)
	}
	took := w.WaitReady(6*time.Second, a, b, c)
	t.Logf("one cluster of three %v after the last start", took)
	return a, b, c
}

// Alone starts a gateway that creates a cluster of its own.
func Alone(w *World, i int, name string) *Gateway {
	g := w.Gateway(i, name)
	g.Start(func(c *node.Config) { c.Key = nil })
	w.Wait(name+" is ready", 10*time.Second, func() bool { return g.Ready(1) })
	return g
}

// AsStandby starts a gateway as a standby.
func AsStandby(c *node.Config) { c.Standby = true }

// WithoutKey starts a gateway without the cluster key: it creates a cluster, or returns to the cluster on its disk.
func WithoutKey(c *node.Config) { c.Key = nil }

// Capacity starts a gateway that serves at most n devices.
func Capacity(n int) func(*node.Config) { return func(c *node.Config) { c.Capacity = n } }
