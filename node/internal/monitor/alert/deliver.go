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
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/node/api"
	"gatemesh/node/internal/monitor/alert/notify"
	"gatemesh/node/internal/problem"
)

const (
	// gatherTime is how long a message is delayed. The delay lets related alerts be grouped, and lets other gateways
	// take over the devices of a dead gateway first.
	gatherTime = time.Second
	// silenceGrace further delays the message about a gateway that has fallen silent. If only a line has failed for a
	// moment, the gateway is back by then, and nothing is sent; see Manager.neverDied.
	silenceGrace = 5 * time.Second
	// rankStep staggers the senders: the gateway of rank n (see Manager.rank) waits n*rankStep longer than the first
	// gateway. One step is long enough for the previous gateway's attempt to succeed or time out. The extra second
	// keeps the next gateway from sending at the same moment as the previous gateway's first retry.
	rankStep   = notify.Timeout + firstRetry + time.Second
	firstRetry = 2 * time.Second // doubles with each retry
	lastRetry  = 15 * time.Minute
	giveUp     = day
	maxGroup   = 50 // maximum number of alerts in one message
)

// history names the pseudo-receiver that writes to Config.Publish. It is not a valid name for a real receiver.
const history = "."

// outbox holds the pending notifications of one receiver.
type outbox struct {
	busy      bool             // a message is in flight
	slowAt    time.Time        // when the message in flight counts as slow; zero once the other gateways know that it is
	paused    time.Time        // no message is sent before this, as the receiver has asked
	refused   []notify.Refusal // the recipients of an e-mail receiver that miss alerts
	deferred  []deferredMail
	retrying  bool // a deferred mail is in flight
	items     map[notification]*item
	failure   *fault.Error // error of the last attempt; nil once any gateway has reached the receiver
	refreshed time.Time    // when firing alerts were last resent to an Alertmanager
}

// notification says that an alert is firing, or is resolved.
type notification struct {
	id       string
	resolved bool
}

type item struct {
	due, retry time.Time // when the item became pending, and the earliest time for the next attempt
	failures   int
}

// pendingFor returns the notification about an alert that must still be sent to a receiver. The "firing" notification
// is sent first, even if the alert is already resolved.
func (m *Manager) pendingFor(r receiver, e *entry, now time.Time) (n notification, ok bool) {
	t, known := e.Deliveries[r.key]
	switch {
	case t.Resolved || (!e.fires() && now.Sub(time.UnixMilli(e.Resolved)) > giveUp):
		return n, false
	case known:
		return notification{e.id, true}, !e.fires()
	case m.cfg.Silenced():
		return n, false
	case !r.takes(e) || len(e.Deliveries) >= maxDeliveries ||
		(!e.fires() && (e.Obsolete || e.Resolved < r.Added.UnixMilli())):
		return n, false
	case r.Name == history:
		return notification{id: e.id}, true
	case m.neverDied(e) && !m.notificationLog.flaps(e, now):
		return n, false
	}
	cause := m.causeOf(e)
	return notification{id: e.id}, m.settings.silencing(e, now) == "" && (cause == nil || !r.takes(cause))
}

// dispatch starts sending the messages that are due. Each receiver gets one message at a time, independently of the
// others.
func (m *Manager) dispatch(ctx context.Context, tasks *sync.WaitGroup, next *alarmClock) {
	for _, x := range m.settings.silences {
		next.reached(next.now.Add(x.Until.Sub(m.cfg.Now())))
	}
	outboxes := map[string]*outbox{}
	toHistory := receiver{NewReceiver: api.NewReceiver{Name: history}, key: history}
	for _, r := range append([]receiver{toHistory}, m.settings.receivers...) {
		o := cmp.Or(m.outboxes[r.key], &outbox{})
		outboxes[r.key] = o
		m.announceIfSlow(r, o, next)
		m.retryDeferred(ctx, tasks, r, o, next)
		group := m.nextGroup(r, o, next)
		if len(group) == 0 && r.Kind == api.ToAlertmanager && !o.busy && next.reached(m.freeAt(r, o)) {
			group = m.toRefresh(r, o, next)
		}
		if len(group) == 0 {
			continue
		}
		all, heard := m.messages(r, group)
		o.busy = true
		o.slowAt = next.now.Add(slowAfter)
		next.reached(o.slowAt)
		tasks.Go(func() {
			var err error
			for _, msg := range all {
				if r.Name != history {
					m.addTakeovers(msg.Alerts)
				}
				if failure := m.noteRefusals(r, o, msg, m.send(ctx, r, msg)); err == nil {
					err = failure
				}
			}
			if err == nil || ctx.Err() == nil {
				m.onSent(r, o, all[0].Alerts, heard, err)
			}
		})
	}
	m.outboxes = outboxes
}

// nextGroup updates an outbox and returns the alerts for its next message, or nil if none is due.
func (m *Manager) nextGroup(r receiver, o *outbox, next *alarmClock) []*entry {
	items := map[notification]*item{}
	byAlert := map[*entry]notification{}
	now := m.cfg.Now()
	all := m.notificationLog.sorted(func(e *entry) bool {
		n, ok := m.pendingFor(r, e, now)
		if !ok {
			return false
		}
		items[n] = cmp.Or(o.items[n], &item{due: next.now})
		byAlert[e] = n
		return next.now.Sub(items[n].due) < giveUp
	})
	o.items = items
	if o.busy {
		return nil
	}
	delay := gatherTime + time.Duration(m.rank(gateway.ID{}))*rankStep
	free := m.freeAt(r, o)
	for _, first := range all {
		n := byAlert[first]
		due := latest(items[n].due, free).Add(delay)
		if first.Raised.Silent && first.fires() && r.Name != history {
			due = due.Add(silenceGrace)
		}
		if !next.reached(due) || !next.reached(items[n].retry) {
			continue
		}
		group := slices.DeleteFunc(all, func(e *entry) bool {
			return byAlert[e].resolved != n.resolved || e.Key.Rule != first.Key.Rule ||
				e.Deliveries[r.key] != first.Deliveries[r.key]
		})
		return group[:min(len(group), maxGroup)]
	}
	return nil
}

// toRefresh returns the firing alerts to resend to an Alertmanager. Every gateway resends them, like each Prometheus of
// an HA pair.
func (m *Manager) toRefresh(r receiver, o *outbox, next *alarmClock) []*entry {
	all := m.notificationLog.sorted(func(e *entry) bool { return e.fires() && e.Deliveries[r.key] != delivery{} })
	if len(all) == 0 || o.refreshed.IsZero() {
		o.refreshed = next.now
	}
	if len(all) == 0 || !next.reached(o.refreshed.Add(notify.Refresh)) {
		return nil
	}
	o.refreshed = next.now
	return all
}

func (m *Manager) newMessage(id string) notify.Message {
	return notify.Message{
		ID:      id,
		Status:  notify.Firing,
		Cluster: m.cfg.Cluster,
		Sender:  m.ownName(),
		Time:    m.cfg.Now().UTC(),
	}
}

func (m *Manager) ownName() string {
	return cmp.Or(m.settings.members[m.cfg.Self], m.cfg.Self.String())
}

// messages returns the messages for a group of alerts, and the delivery state after sending them. Normally there is one
// message. If the sides of a partition sent "firing" under different IDs, there is one "resolved" message for each ID.
func (m *Manager) messages(r receiver, group []*entry) (all []notify.Message, heard delivery) {
	t, known := group[0].Deliveries[r.key]
	heard = delivery{Messages: group[0].id}
	if known && !group[0].fires() {
		heard = delivery{t.Messages, true}
	}
	for _, id := range heard.ids() {
		msg := m.newMessage(id)
		if heard.Resolved {
			msg.Status = notify.Resolved
			msg.Open = len(m.notificationLog.sorted(func(e *entry) bool {
				return e.fires() && slices.Contains(e.Deliveries[r.key].ids(), id)
			}))
		}
		for _, e := range group {
			a := m.describe(e)
			if !heard.Resolved {
				a.Resolved = nil
			}
			msg.Alerts = append(msg.Alerts, a)
		}
		all = append(all, msg)
	}
	return all, heard
}

func (m *Manager) send(ctx context.Context, r receiver, msg notify.Message) error {
	if r.Name != history {
		return m.cfg.Send(ctx, r.NewReceiver, msg)
	}
	kind := map[string]string{notify.Firing: api.EventFiring, notify.Resolved: api.EventAlertResolved}[msg.Status]
	for _, a := range msg.Alerts {
		isolation := a.Rule == ruleDown || a.Rule == ruleCutOff
		e := api.Event{Kind: kind, Gateway: a.Gateway, GatewayID: a.GatewayID, Text: a.Text, Isolation: isolation}
		if problem.KindOf(api.Check{Name: a.Rule}).Devices {
			e.About = &a.Subject
		}
		m.cfg.Publish(e)
	}
	return nil
}

// onSent records the outcome of a delivery.
func (m *Manager) onSent(r receiver, o *outbox, alerts []api.ClusterAlert, heard delivery, err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	defer loop.Wake(m.wakeup)
	o.busy = false
	m.count(r, o, err)
	m.announceOutcome(r, o, err)
	for _, a := range alerts {
		it := o.items[notification{a.ID, heard.Resolved}]
		e := m.notificationLog.entries[a.ID]
		switch {
		case it == nil && r.Kind == api.ToAlertmanager: // only a refresh
		case err != nil && it != nil:
			it.retry = time.Now().Add(loop.Backoff{Min: firstRetry, Max: lastRetry}.Doubled(it.failures))
			it.failures++
		case err == nil && e != nil && e.markDelivered(r.key, heard):
			m.changed(e)
		}
	}
}

// count updates the delivery counters and the receiver's failure state.
func (m *Manager) count(r receiver, o *outbox, err error) {
	switch {
	case r.Name == history:
	case err == nil:
		m.counts.Sent++
		o.failure = nil
	default:
		m.counts.Failed++
		if o.failure == nil {
			m.cfg.Log.Warn("alert not delivered", "receiver", r.Name, "err", err)
		}
		o.failure = asFailure(err)
	}
}

func asFailure(err error) *fault.Error {
	if e, ok := errors.AsType[*fault.Error](err); ok {
		return e
	}
	return &fault.Error{Message: err.Error()}
}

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
