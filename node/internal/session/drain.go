package session

import (
	"bytes"
	"context"
	"slices"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/cluster/placement"
	"gatemesh/internal/fault"
	"gatemesh/internal/loop"
	"gatemesh/node/api"
	"gatemesh/node/internal/session/core"
	"gatemesh/vpn"
)

const (
	stopTimeout  = 5 * time.Second        // stall timeout of the drain before the process exits
	stopLinger   = 500 * time.Millisecond // wait after that drain, to forward packets still in flight
	drainStall   = 10 * time.Second       // Drain gives up if no device has moved for this long
	drainPoll    = 50 * time.Millisecond  // between checks of the remaining devices
	balancerPoll = 200 * time.Millisecond // between checks of the load balancer

	// balancerTimeout bounds how long a drain waits for the balancer. It covers the health checks of most balancers.
	balancerTimeout = 30 * time.Second
	// balancerQuiet is the time without any datagram after which the balancer is assumed to have removed this gateway.
	balancerQuiet = 2 * time.Second
	// flowQuiet is the time without a datagram after which one device's flow is assumed to have moved. It exceeds the
	// 25 s keepalive and is below balancerTimeout.
	flowQuiet = 27 * time.Second
)

// CheckDrain returns a *fault.Error if no gateway could take this one's devices.
func (m *Manager) CheckDrain() error {
	had, _ := m.remainingDevices()
	if len(had) > 0 && len(core.LinkedSuccessors(m.peers.View())) == 0 {
		return fault.Errorf(fault.Unavailable,
			"start another gateway first, or run `gatemesh gateway list` to see why none is connected",
			"no other gateway can take the devices")
	}
	return nil
}

// Drain stops this gateway from accepting new devices and transfers its devices to other gateways. It returns when all
// have moved or progress stalls, with the number of devices that have moved and the devices that are left. The gateway
// stays drained until Undrain.
func (m *Manager) Drain(ctx context.Context) (moved int, left []model.Key) {
	had, _ := m.remainingDevices()
	left = m.drain(ctx, drainStall)
	for _, hasLeft := range inspectEach(m, had, (*core.Core).HasLeft) {
		if hasLeft {
			moved++
		}
	}
	return moved, left
}

// CloseExit makes devices choose other exits than this gateway for their new flows, until Undrain. After the grace
// period, so do the open flows other than TCP. A further call can shorten the grace period, but not extend it.
func (m *Manager) CloseExit(grace time.Duration) {
	ends := time.Now().Add(grace)
	if was, closing := m.ClosingExit(); !closing || ends.Before(was) {
		m.graceEnds.Store(&ends)
	}
	m.refreshHeartbeat()
}

// ClosingExit reports whether CloseExit is in effect, and when its grace period ends.
func (m *Manager) ClosingExit() (graceEnds time.Time, closing bool) {
	if t := m.graceEnds.Load(); t != nil {
		return *t, true
	}
	return time.Time{}, false
}

// Evacuate is like Drain, for a gateway that leaves the cluster. It returns how many devices have moved and how many
// are left.
func (m *Manager) Evacuate(ctx context.Context) (moved, left int) {
	had, _ := m.remainingDevices()
	left = len(m.drain(ctx, drainStall))
	return len(had) - left, left
}

// Undrain makes this gateway accept devices again. It returns its current number of devices.
func (m *Manager) Undrain() (devices int) {
	had, _ := m.remainingDevices()
	m.graceEnds.Store(nil)
	m.Set(Draining, false)
	m.mesh.HeartbeatNow() // the next command may drain another gateway, which needs this gateway as a successor
	m.log.Info("drain undone; serving devices again")
	return len(had)
}

// Shutdown transfers all devices to other gateways before the process exits, and saves their contacts. It returns the
// devices that are left. It takes at most about 10 s, or 35 s behind a load balancer. Run must still be running.
func (m *Manager) Shutdown(ctx context.Context) (left []model.Key) {
	// Stay longer if this gateway proxies a device whose serving gateway normally must not send to it directly. When
	// the proxy stops, that serving gateway switches to the direct path anyway, but only with its next review of the
	// channels.
	awaitsDirect := m.proxiesAny((*core.Core).NeedsProxy)
	linger := stopLinger
	if awaitsDirect {
		linger += core.ChannelReview
	}
	m.conditions.set(Stopping, true)
	had, _ := m.remainingDevices()
	if len(m.drain(ctx, stopTimeout)) < len(had) || awaitsDirect {
		_ = loop.Sleep(ctx, linger)
	}
	left, _ = m.remainingDevices()
	if err := m.saveContacts(ctx, m.table.TakeContacts(func() bool { return true })); err != nil {
		m.log.Warn("cannot save the devices' timestamps and endpoints", "err", err)
	}
	return left
}

// drain waits until the core has transferred all devices and a load balancer, if any, has moved their flows. It returns
// the remaining devices.
func (m *Manager) drain(ctx context.Context, stall time.Duration) (left []model.Key) {
	deadline := time.Now().Add(balancerTimeout)
	m.Set(Draining, true) // /readyz fails from now on
	m.cfg.Publish(api.Event{Kind: api.EventDraining, GatewayID: m.self.String()})
	m.waitRelieved(ctx)
	left = m.waitForTransfers(ctx, stall)
	ceased := false
	if m.BalancerOf(m.self).Address != "" {
		ceased = m.waitForBalancer(ctx, deadline)
		left, _ = m.remainingDevices()
	}
	if ceased { // omit proxied devices that missed a keepalive: they are off, or send elsewhere
		left = slices.DeleteFunc(left, func(k model.Key) bool {
			row, _ := m.table.Serving(k)
			o := m.Outlook(row)
			moved := o.Shared || (o.Balancer.Checked && !m.engine.PassedWithin(k, flowQuiet))
			return moved && inspect(m, func(c *core.Core) bool { return c.OnlyProxies(k) })
		})
	}
	if ctx.Err() == nil {
		m.log.Info("drained", "left", len(left))
		m.cfg.Publish(api.Event{
			Kind:      api.EventDrained,
			GatewayID: m.self.String(),
			Count:     len(left),
			Text:      "devices left",
		})
	}
	return left
}

// waitForTransfers waits until every device has been heard by its new gateway, and returns the others. It gives up if the
// number of remaining devices does not fall within the stall timeout, if no other gateway reaches them, or if there is
// no successor.
func (m *Manager) waitForTransfers(ctx context.Context, stall time.Duration) []model.Key {
	tick := time.Tick(drainPoll)
	lastMovable := time.Now()
	for fewest, since := -1, time.Now(); ; {
		left, kept := m.remainingDevices()
		if fewest < 0 || len(left) < fewest {
			fewest = len(left)
			since = time.Now()
		}
		if len(left) > kept {
			lastMovable = time.Now()
		}
		// A successor that has heard a device through this gateway goes on trying the direct path.
		unreachable := time.Since(lastMovable) > vpn.DirectTrial
		stalled := time.Since(since) >= stall
		if len(left) == 0 || unreachable || stalled {
			return left
		}
		if !m.Has(Draining) || len(core.LinkedSuccessors(m.peers.View())) == 0 {
			return left
		}
		if !loop.Wait(ctx, nil, tick) {
			return left
		}
	}
}

// remainingDevices returns the devices that this gateway serves, proxies, or has transferred without a confirmation so
// far, ordered by key. The number "kept" says how many of these devices no other gateway reaches.
func (m *Manager) remainingDevices() (devices []model.Key, kept int) {
	left := map[model.Key]bool{}
	for pass := new(core.Sweep); !pass.Done(); {
		inspect(m, func(c *core.Core) any { c.Remaining(pass, left); return nil })
	}
	// The channels come second, because a device that leaves meanwhile may keep this gateway as its proxy.
	for batch := range slices.Chunk(m.engine.Channels(), deviceBatch) {
		inspect(m, func(c *core.Core) any { c.RemainingProxied(batch, left); return nil })
	}
	for k, unreachable := range left {
		devices = append(devices, k)
		if unreachable {
			kept++
		}
	}
	slices.SortFunc(devices, func(a, b model.Key) int { return bytes.Compare(a[:], b[:]) })
	return devices, kept
}

// proxiesAny reports whether this gateway is the proxy of a session that matches.
func (m *Manager) proxiesAny(match func(*core.Core, placement.Session) bool) bool {
	for batch := range slices.Chunk(m.engine.Channels(), deviceBatch) {
		found := inspect(m, func(c *core.Core) bool {
			return slices.ContainsFunc(c.Proxied(batch), func(row placement.Session) bool { return match(c, row) })
		})
		if found {
			return true
		}
	}
	return false
}

// waitRelieved waits, for at most core.ReliefTimeout, until this gateway holds no virtual address that another gateway
// could take.
func (m *Manager) waitRelieved(ctx context.Context) {
	m.cfg.Virtual.Wake()
	for end := time.Now().Add(core.ReliefTimeout); m.cfg.Virtual.Relievable() && time.Now().Before(end); {
		if loop.Sleep(ctx, core.ReliefPoll) != nil {
			return
		}
	}
}

// waitForBalancer waits until the balancer has moved all flows to other gateways, or until the deadline. It reports
// whether datagrams have stopped arriving. An idle device's move becomes visible only with its next keepalive, and
// never if the device is switched off.
func (m *Manager) waitForBalancer(ctx context.Context, deadline time.Time) (ceased bool) {
	m.log.Info("waiting for the load balancer to stop sending to this gateway",
		"limit", time.Until(deadline).Round(time.Second))
	balanced := func(c *core.Core, row placement.Session) bool {
		o := c.Outlook(row)
		return o.Balancer.Address != "" && !o.Shared
	}
	tick := time.Tick(balancerPoll)
	count := m.datagramsFromDevices()
	last := time.Now() // when count last changed
	for m.Has(Draining) && len(core.LinkedSuccessors(m.peers.View())) > 0 {
		if now := m.datagramsFromDevices(); now != count {
			count = now
			last = time.Now()
		}
		ceased = time.Since(last) >= balancerQuiet
		if (ceased && !m.proxiesAny(balanced)) || !time.Now().Before(deadline) {
			return ceased
		}
		if !loop.Wait(ctx, nil, tick) {
			return false
		}
	}
	return false
}

// datagramsFromDevices returns a count that grows with each datagram that a device sends to this gateway.
func (m *Manager) datagramsFromDevices() uint64 {
	s := m.engine.Stats()
	return s.RxPackets + s.PassedToGateways + s.InitiationsReceived + s.UnknownIndex
}
