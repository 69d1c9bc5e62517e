package devices

import (
	"context"
	"maps"
	"net/netip"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/loop"
	"gatemesh/vpn"
)

// WireGuard's counters show only the loss from a device. The loss towards it takes pings. These cost traffic on lines
// that may be metered, so a gateway pings only watched devices, and only while its metrics are read.
const (
	pingWait   = 5 * time.Second // for a reply; the pings of a round are spread over the same time
	pingPeriod = 2 * pingWait
	pingWindow = 60               // pings from which the figures of a device come
	minPings   = 12               // fewer give no download loss
	pingLease  = 10 * time.Minute // how long the pings go on after the last call of Collector.Ping
)

// pingSample is the result of one ping.
type pingSample struct {
	answered  bool
	roundTrip time.Duration
	upload    vpn.Quality // as of the ping's end
}

// Line describes the line to a device. Losses are shares from 0 to 1, and nil if they are unknown.
type Line struct {
	UploadLoss, DownloadLoss *float64
	RoundTrip                time.Duration // 0: unknown
}

// lineOf returns the figures of some pings. A ping is answered if it passes in both directions, so the download has lost
// what the upload's loss does not explain. A device that answers no ping may have a firewall.
func lineOf(samples []pingSample) (l Line) {
	var answered int
	var expected, lost uint64
	for _, s := range samples {
		expected += s.upload.Expected
		lost += s.upload.Lost
		if s.answered {
			answered++
			l.RoundTrip += s.roundTrip
		}
	}
	l.RoundTrip /= time.Duration(max(answered, 1))
	if expected == 0 {
		return l
	}
	l.UploadLoss = new(float64(lost) / float64(expected))
	if len(samples) >= minPings && answered > 0 && lost < expected {
		passed := float64(answered) / float64(len(samples))
		l.DownloadLoss = new(max(1-passed/(1-*l.UploadLoss), 0))
	}
	return l
}

// pinger holds the state of the pings.
type pinger struct {
	wake chan struct{} // capacity 1

	mu      sync.Mutex // guards the fields below
	devices []*model.DeviceRecord
	until   time.Time
	samples map[model.Key][]pingSample // the oldest first
}

// Ping has this gateway ping those of the devices that it serves, for the next pingLease. It keeps the slice.
func (c *Collector) Ping(devices []*model.DeviceRecord) {
	c.pings.mu.Lock()
	defer c.pings.mu.Unlock()
	c.pings.devices = devices
	c.pings.until = time.Now().Add(pingLease)
	loop.Wake(c.pings.wake)
}

func (p *pinger) line(k model.Key) Line {
	p.mu.Lock()
	defer p.mu.Unlock()
	return lineOf(p.samples[k])
}

// Line returns the line to a device that this gateway serves, and otherwise the zero value.
func (c *Collector) Line(k model.Key) Line {
	if !c.hears(k) {
		return Line{}
	}
	l := c.pings.line(k)
	if l.RoundTrip == 0 {
		l.RoundTrip = c.engine.Session(k).Quality.RoundTrip
	}
	return l
}

// hears reports whether this gateway serves a device that is not silent. The pings to any other device say nothing about
// its line.
func (c *Collector) hears(k model.Key) bool {
	at, connected := c.ConnectedAt(k)
	return connected && at == c.cfg.Self && c.engine.Activity(k).Silence < recordAfter
}

// RunPings sends the pings that Ping asks for until ctx ends, then returns nil.
func (c *Collector) RunPings(ctx context.Context) error {
	for ctx.Err() == nil {
		due := c.duePings()
		if len(due) == 0 {
			loop.Wait(ctx, c.pings.wake, nil)
			continue
		}
		next := time.After(pingPeriod)
		pool, _ := c.cfg.Store.PoolInUse() // without a pool there is no address to ping
		var g errgroup.Group
		for _, d := range due {
			if from, to := PingAddresses(pool, d.Addresses); from.IsValid() {
				g.Go(func() error {
					c.pingOnce(ctx, d.Key, from, to)
					return nil
				})
			}
			_ = loop.Sleep(ctx, pingWait/time.Duration(len(due))) // the pings end with ctx
		}
		_ = g.Wait() // no error is returned
		loop.Wait(ctx, nil, next)
	}
	return nil
}

// duePings returns the devices to ping, and forgets the samples of all others.
func (c *Collector) duePings() (due []*model.DeviceRecord) {
	p := &c.pings
	p.mu.Lock()
	wanted := p.devices
	if time.Now().After(p.until) {
		wanted = nil
	}
	p.mu.Unlock()
	isDue := map[model.Key]bool{}
	for _, d := range wanted {
		if c.hears(d.Key) {
			due = append(due, d)
			isDue[d.Key] = true
		}
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	maps.DeleteFunc(p.samples, func(k model.Key, _ []pingSample) bool { return !isDue[k] })
	return due
}

func (c *Collector) pingOnce(ctx context.Context, k model.Key, from, to netip.Addr) {
	ctx, cancel := context.WithTimeout(ctx, pingWait)
	defer cancel()
	began := time.Now()
	s := pingSample{answered: c.engine.EchoDevice(ctx, k, from, to, vpn.MinEchoSize)}
	s.roundTrip = time.Since(began)
	s.upload = c.engine.Session(k).Quality
	c.pings.mu.Lock()
	defer c.pings.mu.Unlock()
	all := append(c.pings.samples[k], s)
	c.pings.samples[k] = all[max(len(all)-pingWindow, 0):]
}

// PingAddresses returns the first address of a device that is in the pool, and the gateways' address in the same
// prefix.
func PingAddresses(pool cluster.Pool, device []netip.Addr) (from, to netip.Addr) {
	for _, a := range device {
		for _, prefix := range pool.All() {
			if own := pool.Gateway(prefix); prefix.Contains(a) && len(own) > 0 {
				return own[0].Addr(), a
			}
		}
	}
	return from, to
}
