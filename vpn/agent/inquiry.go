package agent

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/node/loop"
	"gatemesh/vpn/agent/control"
)

// An inquiry asks the gateways' device port about this device, outside the tunnel. It enrols a new device, and tells a
// device that gets no handshake why.

const (
	inquiryTimeout = 10 * time.Second // for a connection
	answerTimeout  = 30 * time.Second // long, since giving up on a busy gateway makes another one repeat its work
	// The wait between two inquiries doubles from minInquiryWait to maxInquiryWait.
	minInquiryWait = time.Second
	maxInquiryWait = 30 * time.Second
	// maxDisputed is how long inquiries may keep ending with a refusal by some gateways and no answer by others, before
	// the refusal is final. A read-only gateway may not answer for days.
	maxDisputed = 30 * time.Second
)

const newKeyHint = "`gatemesh enrol-key create` at a gateway makes a new key"

// verdicts are the reasons for which the cluster does not let a device connect. A hint is for a device that cannot enrol.
var verdicts = map[control.DeviceState]struct{ reason, hint string }{
	control.DevicePending:  {reason: "this device awaits approval: `gatemesh device approve` at a gateway gives it"},
	control.DeviceDisabled: {reason: "this device is disabled"},
	control.DeviceExpired:  {reason: "this device has expired"},
	control.DeviceUnknown:  {reason: "the gateways that answer do not know this device; if it was removed or rekeyed, use --replace"},
	control.DeviceRefused:  {"the cluster refuses to enrol this device", "the gateway's log says why"},
	control.KeyUnknown:     {"the enrol key was revoked, or has not reached the gateways that answer", newKeyHint},
	control.KeyEnded:       {"the enrol key has ended: by an eviction, with its maker's account, or with a retired WireGuard key", newKeyHint},
	control.KeyExpired:     {"the enrol key has expired", newKeyHint},
	control.KeyUsedUp:      {"the enrol key is used up", newKeyHint},
}

// enrol returns when the device has a configuration, or ctx ends. It returns an *Error if the cluster refuses the enrol key.
func (a *Agent) enrol(ctx context.Context) error {
	if state := a.store.State(); state.applying() && state.Enrolment.Copied {
		a.log.Warn("the state directory was copied from another machine; enrolling as a new device",
			"hint", "if this is the same machine, start the client once with --same-device")
	}
	var disputedSince time.Time
	for wait := minInquiryWait; ; wait = min(2*wait, maxInquiryWait) {
		if state := a.store.State(); state.configured() {
			return nil
		}
		result, err := a.inquire(ctx)
		if err == nil || result == "" {
			disputedSince = time.Time{}
		} else if disputedSince.IsZero() {
			disputedSince = time.Now()
		} else if time.Since(disputedSince) >= maxDisputed {
			err = nil
		}
		switch verdict, state := verdicts[result], a.store.State(); {
		case ctx.Err() != nil:
			return nil
		case state.configured():
			a.log.Info("enrolled", "device", state.Config.Name)
			return nil
		case err != nil && result != "":
			a.setDisconnected(verdict.reason + "; asking again, since another gateway may know better: " + err.Error())
		case err != nil:
			a.setDisconnected("cannot enrol: " + err.Error())
		case state.newer != nil:
			a.log.Warn("the previous device cannot connect; keeping the newer device", "previous", result, "device", state.newer.Config.Name)
			if err := a.resumeNewer(); err != nil {
				return err
			}
			continue
		case verdict.hint != "" && state.Enrolment.Copied:
			return hintf(verdict.hint+"; if this is no copy but the same device with new hardware, add --same-device",
				"the state directory is from another machine, and %s", verdict.reason)
		case verdict.hint != "":
			return hintf(verdict.hint, "%s", verdict.reason)
		default:
			a.setDisconnected(verdict.reason)
		}
		if !loop.Wait(ctx, a.networkChanged, time.After(wait+rand.N(wait/2))) { // devices that were switched on together must not retry together
			return nil
		}
	}
}

// resumeNewer gives up the return of the previous device.
func (a *Agent) resumeNewer() error {
	a.save(func(s *State) {
		s.newer.Preferred = s.Preferred
		*s = *s.newer
	})
	state := a.store.State()
	if err := a.tunnel.setIdentity(state.PrivateKey, state.PresharedKey); err != nil {
		return err
	}
	a.logFailure(a.tunnel.setClusterKey(state.WorkingKey))
	_ = a.apply() // follow applies again, and reports the error
	return nil
}

// explainFailures makes an inquiry after a round of the search has failed, until ctx ends. WireGuard does not answer a
// device that it refuses, so only the device port can tell a disabled device from a blocked path.
func (a *Agent) explainFailures(ctx context.Context) {
	for wait := minInquiryWait; loop.Wait(ctx, a.roundFailed, nil); {
		before, verdict := a.store.State(), a.connection().verdict
		if pin, _ := before.devicePort(); pin == (control.Pin{}) || before.PresharedKey == (key{}) { // it could prove nothing
			continue
		}
		result, err := a.inquire(ctx)
		if err != nil {
			a.log.Debug("cannot ask a gateway about this device", "error", err)
		}
		a.setVerdict(verdicts[result].reason)
		if result == control.DeviceActive && (verdict != "" || a.store.State().Config.Version != before.Config.Version) {
			a.networkChanged.raise() // begins a new search
		}
		_ = loop.Sleep(ctx, wait)
		if wait = min(2*wait, maxInquiryWait); a.connection().reason == "" {
			wait = minInquiryWait
			a.roundFailed.clear()
		}
	}
}

// setVerdict records why the cluster refuses the device; "": it does not, or that is not known.
func (a *Agent) setVerdict(reason string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.current.reason == "" { // the tunnel has answered meanwhile
		return
	}
	if reason != "" && reason != a.current.reason {
		a.log.Warn("not connected", "reason", reason)
	} else if reason == "" && a.current.verdict != "" {
		a.current.reason = reasonStarting
	}
	a.current.verdict, a.current.reason = reason, cmp.Or(reason, a.current.reason)
}

// inquire asks the gateways, and saves and applies the answer. Without an error the result is DeviceActive or a key of verdicts.
// With an error it is "", or the refusal of some gateways while another one gave no answer.
func (a *Agent) inquire(ctx context.Context) (control.DeviceState, error) {
	state := a.store.State()
	wasConfigured := state.configured()
	pin, addresses := state.devicePort()
	config := control.TLSConfig(distinct([]control.Pin{pin, state.Enrolment.NamedPin})...)
	answer, err := a.askGateways(ctx, config, addresses, state.deviceRequest(a.options.Report))
	if err != nil || !answer.State.Exists() || state.newer != nil && answer.State != control.DeviceActive {
		return answer.State, err
	}
	state.accept(answer)
	if err := state.validate(); err != nil { // the next start would refuse it
		return "", fmt.Errorf("the gateway's configuration: %w", err)
	}
	a.save(func(s *State) { s.accept(answer) })
	if !wasConfigured {
		a.logFailure(a.tunnel.setClusterKey(state.WorkingKey))
	}
	_ = a.apply() // follow applies again, and reports the error
	return answer.State, nil
}

// portConnection is the outcome of connecting to the address with that index.
type portConnection struct {
	index int
	conn  net.Conn
	err   error
}

// askGateways races connections to the addresses, but sends the request over one connection at a time: two gateways would
// both count a use of the enrol key. After a refusal that may be due to one gateway's lag or clock, it asks the others, too.
// If one of those is busy and so may know better, it returns both the refusal and an error.
func (a *Agent) askGateways(
	ctx context.Context, config *tls.Config, addresses []string, r control.DeviceRequest,
) (control.DeviceAnswer, error) {
	var dials errgroup.Group
	defer func() { _ = dials.Wait() }() // they return no errors
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var refusal control.DeviceAnswer
	connections, failures := make(chan portConnection, len(addresses)), make([]error, len(addresses))
	for started, ended := 0, 0; ended < len(addresses); {
		var next <-chan time.Time
		if index := started; index < len(addresses) {
			started, next = started+1, time.After(attemptGap)
			dials.Go(func() error {
				conn, err := a.connectToPort(ctx, config, addresses[index])
				if connections <- (portConnection{index, conn, err}); err == nil {
					<-ctx.Done()
					_ = conn.Close() // nothing is left to send
				}
				return nil
			})
		}
		select {
		case <-next:
		case c := <-connections:
			ended++
			switch answer, err := c.ask(r); {
			case err != nil:
				failures[c.index] = fmt.Errorf("%s: %w", addresses[c.index], err)
			case answer.State == control.KeyEnded, answer.State == control.KeyExpired:
				refusal = answer
			case answer.State == control.DeviceUnknown, answer.State == control.KeyUnknown: // these say less
				refusal.State = cmp.Or(refusal.State, answer.State)
			default:
				return answer, nil
			}
		}
	}
	if refusal.State == "" {
		return refusal, mostTelling(failures)
	}
	if i := slices.IndexFunc(failures, func(err error) bool { return errors.Is(err, errPortBusy) }); i >= 0 {
		return refusal, failures[i]
	}
	return refusal, nil
}

// Failures at one address. Their texts do not vary, so that the log has each once.
var (
	errOtherServer = errors.New("the server is no gateway of this cluster: it may be a captive portal, a proxy that ends TLS " +
		"or another cluster, or the WireGuard key that the enrol key pins was retired")
	errPortBusy    = errors.New("the connection ended without an answer; the gateway may be starting, overloaded or out of disk space")
	errUnreachable = errors.New("check that the network lets TCP through; gateways close the port while there is no enrol key")
)

func (c portConnection) ask(r control.DeviceRequest) (control.DeviceAnswer, error) {
	if c.err != nil {
		return control.DeviceAnswer{}, c.err
	}
	_ = c.conn.SetDeadline(time.Now().Add(answerTimeout)) // fails only if conn is closed, and then the request does
	answer, err := control.AskDevice(c.conn, r)
	if _, known := verdicts[answer.State]; err != nil || !known && answer.State != control.DeviceActive {
		return control.DeviceAnswer{}, errPortBusy
	}
	return answer, nil
}

// connectToPort returns a TLS connection to a device port.
func (a *Agent) connectToPort(ctx context.Context, config *tls.Config, address string) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, inquiryTimeout)
	defer cancel()
	raw, err := a.options.Dialer.DialContext(ctx, "tcp", address)
	if _, lookup := errors.AsType[*net.DNSError](err); lookup {
		return nil, fmt.Errorf("cannot look up the name (%w)", errUnreachable)
	} else if err != nil {
		return nil, fmt.Errorf("%w (%w)", err, errUnreachable)
	}
	conn := tls.Client(raw, config)
	if err = conn.HandshakeContext(ctx); err == nil {
		return conn, nil
	}
	_ = raw.Close() // err says more
	_, notTLS := errors.AsType[tls.RecordHeaderError](err)
	if alert, ok := errors.AsType[*net.OpError](err); ok && alert.Op == "remote error" || notTLS || errors.Is(err, control.ErrOtherServer) {
		return nil, errOtherServer
	}
	return nil, errPortBusy
}

// mostTelling returns the first failure at an address that could be reached, or else the first.
func mostTelling(failures []error) error {
	if len(failures) == 0 {
		return errors.New("no gateway has a device port")
	}
	return failures[max(0, slices.IndexFunc(failures, func(err error) bool { return !errors.Is(err, errUnreachable) }))]
}
