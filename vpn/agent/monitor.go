package agent

import (
	"context"
	"errors"
	"time"

	"gatemesh/vpn/agent/control"
)

const (
	// answerWait is how long the device's packets may go unanswered before a ping checks the tunnel, beyond one round trip.
	answerWait = 300 * time.Millisecond
	// idlePing is the time between pings otherwise. WireGuard acknowledges the answer with a keepalive after 10 s, so
	// the next ping comes just in time to replace the persistent keepalive.
	idlePing = 34 * time.Second
	// congestionWait is how long pings may go unanswered while other packets still arrive.
	congestionWait = 5 * time.Second

	// clockPeriod is how often the wall clock is read, and sleepGap the step that counts as sleep.
	clockPeriod = 500 * time.Millisecond
	sleepGap    = 5 * time.Second
)

// Reasons to begin a new search.
var (
	errSilent = errors.New("no gateway answers under the session's keys; making a new handshake")
	errSlept  = errors.New("the device has slept; making a new handshake")
)

// monitor checks the tunnel whenever there is doubt, and returns errSilent when it cannot be repaired.
func (a *Agent) monitor(ctx context.Context) error {
	checked := time.Now()
	for {
		due, sent := checked.Add(idlePing), a.tap.sent
		if since, ok := a.tap.unansweredSince(); ok {
			due, sent = since.Add(answerWait+a.roundTrip()), nil
		}
		if wait := min(time.Until(due), time.Until(checked.Add(idlePing))); wait > 0 {
			select {
			case <-ctx.Done():
				return nil
			case <-sent:
				continue
			case <-time.After(wait):
				continue
			case <-a.doubt:
			case <-a.networkChanged:
				a.logFailure(a.tunnel.announce())
				a.pathChanged.raise()
			}
		}
		clusterKey := a.tunnel.clusterKey()
		pong := a.check(ctx)
		if pong == nil {
			return errSilent
		}
		a.setConnected(*pong, clusterKey)
		checked = time.Now()
	}
}

// check pings the gateway, and repairs the path if there is no answer: it sends to each other gateway, then from a new
// source port. All gateways pass a message on to the session's owner, so neither needs a handshake. It returns nil if
// nothing has helped.
func (a *Agent) check(ctx context.Context) *control.Pong {
	r := a.newRace(ctx)
	gap := a.pingGap()
	for start := time.Now(); ; {
		received := a.tap.received.Load()
		if !r.pingEvery(gap, 2) {
			return r.finish()
		}
		if a.tap.received.Load() == received || time.Since(start) >= congestionWait {
			break
		}
	}
	a.setDisconnected(reasonSilent)
	state, current := a.store.State(), a.tunnel.clusterPeer().endpoint
	for _, addr := range state.alternatives(current) {
		a.logFailure(a.tunnel.sendTo(addr))
		if !r.pingEvery(attemptGap, 1) {
			return r.finish()
		}
	}
	a.logFailure(a.tunnel.sendTo(current))
	if r.wait(gap - attemptGap) { // answers to the old port are lost from here on
		a.logFailure(a.tunnel.changePort())
		r.pingEvery(gap, 2)
	}
	return r.finish()
}

// pingGap is how long a ping is given before the next one follows.
func (a *Agent) pingGap() time.Duration { return min(max(attemptGap, 2*a.roundTrip()), 3*time.Second) }

// watchClock raises a.woke when the wall clock has advanced much further than a timer, which runs on the monotonic clock.
// That clock stands still during sleep, so WireGuard would go on using keys that the gateway has dropped.
func (a *Agent) watchClock(ctx context.Context) {
	for before := a.options.Now().Round(0); sleep(ctx, clockPeriod); {
		now := a.options.Now().Round(0) // without the monotonic reading
		if now.Sub(before) > sleepGap {
			a.woke.raise()
		}
		before = now
	}
}

// awaitSleep returns errSlept when the device wakes.
func (a *Agent) awaitSleep(ctx context.Context) error {
	select {
	case <-ctx.Done():
		return nil
	case <-a.woke:
		return errSlept
	}
}
