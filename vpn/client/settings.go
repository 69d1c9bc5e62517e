package client

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/internal/loop"
	"gatemesh/vpn/client/control"
	"gatemesh/vpn/client/host"
)

// releaseWait is how long a search lasts before the host gets its own DNS and default route back. A failover or a
// change of the network takes less, and so sends nothing outside the tunnel.
const releaseWait = 10 * time.Second

// outage is the time from the start of a search until a gateway answers. The zero value means that there is no search.
type outage struct {
	release time.Time // from when on the host has its own DNS and default route
	removed bool      // the cluster has said that it does not know the device
	open    time.Time // until when the kill switch is open
}

func (o outage) released(now time.Time) bool { return !o.release.IsZero() && !now.Before(o.release) }

// setOutage begins or ends an outage, and updates the host.
func (a *Client) setOutage(o outage) {
	a.mu.Lock()
	before := a.current.outage
	a.current.outage = o
	a.mu.Unlock()
	if before.released(time.Now()) {
		_ = a.apply() // Client.follow retries and reports any error
	}
	a.outageChanged.raise()
}

// shortenOutage releases the host at once, because the cluster refuses the device.
func (a *Client) shortenOutage(refusal control.DeviceState) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if o := &a.current.outage; !o.release.IsZero() {
		o.release = time.Now()
		o.removed = refusal == control.DeviceUnknown
		a.outageChanged.raise()
	}
}

// forgetRemoval takes the office's routes back after a gateway has wrongly said that the device was removed.
func (a *Client) forgetRemoval() {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.current.outage.removed {
		a.current.outage.removed = false
		a.outageChanged.raise()
	}
}

// watchOutage starts to update the host at the times of an outage. After stop has returned, it changes nothing more.
func (a *Client) watchOutage(ctx context.Context) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var group errgroup.Group
	group.Go(func() error {
		for due := (<-chan time.Time)(nil); loop.Wait(ctx, a.outageChanged, due); {
			o := a.connection().outage
			now := time.Now()
			due = nil
			if o.released(now) {
				a.logFailure(a.apply())
			}
			if next := cmp.Or(o.open, o.release); next.After(now) {
				due = time.After(next.Sub(now))
			}
		}
		return nil
	})
	return func() { cancel(); _ = group.Wait() }
}

// hostSettings returns what the host should have now.
//
// Without a working tunnel the host needs its own DNS and default route, to open a captive portal for instance. The
// other routes stay, or whoever blocks the tunnel would receive their traffic unencrypted. Under the kill switch the
// host gets nothing back.
func (a *Client) hostSettings(c control.Config) host.Settings {
	s := host.Settings{Addresses: c.Addresses, MTU: a.mtu(c)}
	o := a.connection().outage
	s.KillSwitch = a.killSwitch(c) == KillSwitchOn
	if s.KillSwitch {
		o = outage{}
	}
	if o.removed {
		return s
	}
	s.Routes = slices.Concat(c.Routes, c.Internal)
	s.Networks = c.Networks
	s.Claimed = c.Claimed
	s.Branches = c.Branches
	s.Allowed = c.Allowed
	if o.released(time.Now()) {
		s.Routes = slices.DeleteFunc(s.Routes, host.IsDefault)
	} else {
		s.DNS, s.Domains = c.DNS, c.Domains
	}
	return s
}

const (
	// checkPause is the shortest time between two checks of the host, because each sends a DNS query.
	checkPause = time.Second
	// checkPeriod is the longest. No event announces that a name server has failed.
	checkPeriod = 5 * time.Minute
)

// checkHost returns why the host's programs cannot use the tunnel, or "".
func (a *Client) checkHost(ctx context.Context) string {
	err := a.connection().applyErr
	config := a.store.State().Config
	switch checker, ok := a.options.Network.(Checker); {
	case err != nil || config.Login.Locked():
	case ok:
		err = checker.Check(ctx)
	case a.killSwitch(config) != "":
		err = host.ErrNoKillSwitch
	}
	if err == nil {
		return ""
	}
	return strings.ReplaceAll(err.Error(), "\n", "; ")
}

// watchHost checks the host after each change, and has the result reported to the gateway, until ctx is done.
func (a *Client) watchHost(ctx context.Context) {
	var changed <-chan struct{}
	if checker, ok := a.options.Network.(Checker); ok {
		changed = checker.Changed()
	}
	backoff := loop.Backoff{Min: 2 * time.Second, Max: time.Minute}
	for retry := time.Duration(0); ; {
		a.applied.clear()
		fault := a.checkHost(ctx)
		wait := checkPeriod
		if ctx.Err() != nil {
			return
		}
		a.setFault(fault)
		if fault == "" {
			retry = 0
		} else {
			retry = backoff.Next(retry)
			wait = retry
		}
		_ = loop.Sleep(ctx, checkPause)
		select {
		case <-ctx.Done():
			return
		case <-a.applied:
		case <-changed:
		case <-time.After(wait):
		}
	}
}

// setFault records the result of checkHost, unless the tunnel has been silent meanwhile.
func (a *Client) setFault(fault string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if fault == a.current.fault || a.current.reason != "" {
		return
	}
	a.current.fault = fault
	if fault != "" {
		a.log.Warn("degraded", "reason", fault)
	} else {
		a.log.Info("no longer degraded")
	}
	a.outdated.raise()
}
