package alert

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"gatemesh/internal/fault"
	"gatemesh/internal/loop"
	"gatemesh/node/api"
	"gatemesh/node/internal/monitor/alert/notify"
	"gatemesh/node/internal/problem"
)

// Checks reports the receivers to which this gateway cannot deliver, and whether this gateway is cut off.
func (m *Manager) Checks() (all []api.Check) {
	m.mu.Lock()
	defer m.mu.Unlock()
	names, _ := m.unreached()
	if m.cutOff {
		all = append(all, m.cutOffProblem(names))
	}
	for _, r := range m.settings.receivers {
		if o := m.outboxes[r.key]; o != nil && o.failure != nil {
			all = append(all, problem.ReceiverFailing.About(r.Name,
				fmt.Sprintf("receiver %q gets no alerts: %v", r.Name, o.failure),
				fmt.Sprintf("%s; then run `gatemesh alert test %s`", o.failure.Hint, r.Name)))
		} else if refused := o.refusals(r); len(refused) > 0 {
			partial := asFailure(&notify.Partial{Refused: refused})
			all = append(all, problem.ReceiverFailing.About(r.Name,
				fmt.Sprintf("some recipients of the receiver %q get no alerts: %v", r.Name, partial),
				fmt.Sprintf("%s; then run `gatemesh alert test %s`", partial.Hint, r.Name)))
		}
	}
	for _, name := range m.settings.suspended {
		all = append(all, problem.ReceiverFailing.About(name,
			fmt.Sprintf("receiver %q gets no alerts: it was configured by an evicted gateway or a newer gatemesh version", name),
			"add the receiver again, or remove it with `gatemesh alert receiver remove "+name+"`"))
	}
	for _, c := range m.auditProblems() { // a receiver has one problem at a time
		if !slices.ContainsFunc(all, func(other api.Check) bool { return other.Name == c.Name && other.Subject == c.Subject }) {
			all = append(all, c)
		}
	}
	return all
}

// Test implements [api.TestReceivers]. The test alert is resolved at once, so that no incident stays open. A receiver
// that fails the test counts as failing until a message reaches it.
func (m *Manager) Test(ctx context.Context, name string) ([]api.Check, error) {
	s := m.current()
	all := slices.DeleteFunc(slices.Clone(s.receivers), func(r receiver) bool { return name != "" && r.Name != name })
	if len(all) == 0 && name != "" {
		return nil, s.noReceiver(name)
	} else if len(all) == 0 {
		return nil, fault.Errorf(fault.Invalid, "`gatemesh alert receiver add` adds one", "there is no receiver")
	}
	m.mu.Lock()
	firing := m.newMessage("test-" + strings.ToLower(rand.Text()[:11]))
	m.mu.Unlock()
	a := api.ClusterAlert{
		ID:       firing.ID,
		Rule:     "test",
		Category: "cluster",
		Severity: warning,
		Since:    firing.Time,
		Text:     "this is a test; nothing is wrong",
	}
	resolved := firing
	firing.Alerts = []api.ClusterAlert{a}
	a.Resolved = &firing.Time
	resolved.Status = notify.Resolved
	resolved.Alerts = []api.ClusterAlert{a}
	checks := make([]api.Check, len(all))
	var tasks sync.WaitGroup
	for i, r := range all {
		tasks.Go(func() { checks[i] = m.test(ctx, r, firing, resolved) })
	}
	tasks.Wait()
	return checks, ctx.Err()
}

// reached clears a receiver's failure state after a successful test from any gateway.
func (m *Manager) reached(key string) {
	if o := m.outboxes[key]; o != nil {
		o.failure, o.refused = nil, nil
		o.paused = time.Time{}
		for _, it := range o.items {
			it.retry = time.Time{}
			it.due = time.Now()
		}
	}
	loop.Wake(m.wakeup)
}

func (m *Manager) test(ctx context.Context, r receiver, firing, resolved notify.Message) api.Check {
	err := m.cfg.Send(ctx, r.NewReceiver, firing)
	partial, isPartial := errors.AsType[*notify.Partial](err)
	if err == nil || isPartial {
		err = m.cfg.Send(ctx, r.NewReceiver, resolved)
	}
	if !isPartial {
		partial, isPartial = errors.AsType[*notify.Partial](err)
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if isPartial {
		o := cmp.Or(m.outboxes[r.key], &outbox{})
		m.outboxes[r.key] = o
		o.failure, o.refused = nil, partial.Refused
		text := fmt.Sprintf("%v; the other recipients have got the test alert", partial)
		return api.Check{Name: r.Name, Result: api.Fail, Text: text, Hint: asFailure(partial).Hint}
	}
	if err != nil {
		if ctx.Err() == nil { // otherwise the caller has disconnected
			m.outboxes[r.key] = cmp.Or(m.outboxes[r.key], &outbox{})
			m.outboxes[r.key].failure = asFailure(err)
		}
		return api.Check{Name: r.Name, Result: api.Fail, Text: err.Error(), Hint: asFailure(err).Hint}
	}
	m.reached(r.key)
	for _, p := range m.peers {
		p.reached = append(p.reached, r.key)
	}
	text := fmt.Sprintf("%s has sent a test alert and its resolution to %s",
		firing.Sender, notify.Server(r.NewReceiver))
	if r.Kind == api.ToSyslog {
		text += "; syslog does not confirm delivery, so check on the server that they arrived"
	}
	return api.Check{Name: r.Name, Result: api.OK, Text: text}
}
