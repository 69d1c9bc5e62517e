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

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/loop"
	"gatemesh/node/monitor/alert/notify"
)

const (
	// gatherTime lets alerts of one cause come together, and the devices of a dead gateway be taken over.
	gatherTime = time.Second
	// rankStep is how much later than the gateway before it one sends. That one has succeeded or given up by then, and
	// its retries fall beside that moment.
	rankStep   = notify.Timeout + firstRetry + time.Second
	firstRetry = 2 * time.Second // doubles
	lastRetry  = 15 * time.Minute
	giveUp     = day
	maxGroup   = 50 // alerts in one message
)

// history is the receiver that stands for Config.Publish. No other can have that name.
const history = "."

// outbox is what one receiver has yet to hear.
type outbox struct {
	busy      bool // a message is on its way
	items     map[news]*item
	failure   *api.Error // of the last attempt; nil: a gateway has reached the receiver since
	refreshed time.Time  // when an Alertmanager last heard what fires
}

// news is that an alert fires, or is solved.
type news struct {
	id     string
	solved bool
}

type item struct {
	due, retry time.Time // since when it is to be sent; not before when
	failures   int
}

// newsFor returns what a receiver has yet to hear of an alert. It hears "firing" also of one that is solved by now.
func (m *Manager) newsFor(r receiver, e *entry, now time.Time) (n news, ok bool) {
	t, known := e.Told[r.key]
	switch {
	case t.Solved || !e.fires() && now.Sub(time.UnixMilli(e.Solved)) > giveUp:
		return n, false
	case known:
		return news{e.id, true}, !e.fires()
	case m.cfg.Silenced():
		return n, false
	case !r.takes(e) || len(e.Told) >= maxTold || !e.fires() && (e.Moot || e.Solved < r.Added.UnixMilli()):
		return n, false
	case r.Name == history:
		return news{id: e.id}, true
	case m.neverDied(e):
		return n, false
	}
	cause := m.causeOf(e)
	return news{id: e.id}, m.settings.silencing(e, now) == "" && (cause == nil || !r.takes(cause))
}

// dispatch begins the messages whose time has come. Each receiver gets one at a time, and waits for no other.
func (m *Manager) dispatch(ctx context.Context, tasks *sync.WaitGroup, next *alarmClock) {
	for _, x := range m.settings.silences {
		next.reached(next.now.Add(x.Until.Sub(m.cfg.Now())))
	}
	outboxes := map[string]*outbox{}
	for _, r := range append([]receiver{{NewReceiver: api.NewReceiver{Name: history}, key: history}}, m.settings.receivers...) {
		o := cmp.Or(m.outboxes[r.key], &outbox{})
		outboxes[r.key] = o
		group := m.nextGroup(r, o, next)
		if len(group) == 0 && r.Kind == api.ToAlertmanager && !o.busy {
			group = m.toRefresh(r, o, next)
		}
		if len(group) == 0 {
			continue
		}
		all, heard := m.messages(r, group)
		o.busy = true
		tasks.Go(func() {
			var err error
			for _, msg := range all {
				err = cmp.Or(err, m.send(ctx, r, msg))
			}
			if err == nil || ctx.Err() == nil {
				m.onSent(r, o, all[0].Alerts, heard, err)
			}
		})
	}
	m.outboxes = outboxes
}

// nextGroup brings an outbox up to date, and returns the alerts of its next message; none if it is not time for one.
func (m *Manager) nextGroup(r receiver, o *outbox, next *alarmClock) []*entry {
	items, byAlert, now := map[news]*item{}, map[*entry]news{}, m.cfg.Now()
	all := m.ledger.sorted(func(e *entry) bool {
		n, ok := m.newsFor(r, e, now)
		if !ok {
			return false
		}
		items[n], byAlert[e] = cmp.Or(o.items[n], &item{due: next.now}), n
		return next.now.Sub(items[n].due) < giveUp
	})
	if o.items = items; o.busy {
		return nil
	}
	delay := gatherTime + time.Duration(m.rank(cluster.GatewayID{}))*rankStep
	for _, first := range all {
		n := byAlert[first]
		if !next.reached(items[n].due.Add(delay)) || !next.reached(items[n].retry) {
			continue
		}
		group := slices.DeleteFunc(all, func(e *entry) bool {
			return byAlert[e].solved != n.solved || e.Key.Rule != first.Key.Rule || e.Told[r.key] != first.Told[r.key]
		})
		return group[:min(len(group), maxGroup)]
	}
	return nil
}

// toRefresh returns what an Alertmanager must hear again. Every gateway tells it, as every Prometheus of a pair does.
func (m *Manager) toRefresh(r receiver, o *outbox, next *alarmClock) []*entry {
	all := m.ledger.sorted(func(e *entry) bool { return e.fires() && e.Told[r.key] != told{} })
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
	return notify.Message{ID: id, Status: notify.Firing, Cluster: m.cfg.Cluster, Sender: m.ownName(), Time: m.cfg.Now().UTC()}
}

func (m *Manager) ownName() string {
	return cmp.Or(m.settings.members[m.cfg.Self], m.cfg.Self.String())
}

// messages returns what a receiver is sent of a group, and what it has heard then. That is one message, unless the sides of a
// split have said "firing" under different IDs: each of those is solved.
func (m *Manager) messages(r receiver, group []*entry) (all []notify.Message, heard told) {
	t, known := group[0].Told[r.key]
	heard = told{Messages: group[0].id}
	if known && !group[0].fires() {
		heard = told{t.Messages, true}
	}
	for _, id := range heard.ids() {
		msg := m.newMessage(id)
		if heard.Solved {
			msg.Status = notify.Solved
			msg.Open = len(m.ledger.sorted(func(e *entry) bool { return e.fires() && slices.Contains(e.Told[r.key].ids(), id) }))
		}
		for _, e := range group {
			a := m.describe(e)
			if !heard.Solved {
				a.Solved = nil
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
	kind := map[string]string{notify.Firing: api.EventFiring, notify.Solved: api.EventSolved}[msg.Status]
	for _, a := range msg.Alerts {
		m.cfg.Publish(api.Event{Kind: kind, Gateway: a.Gateway, GatewayID: a.GatewayID, Text: a.Text})
	}
	return nil
}

// onSent notes the outcome of a message.
func (m *Manager) onSent(r receiver, o *outbox, alerts []api.ClusterAlert, heard told, err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	defer loop.Wake(m.wakeup)
	o.busy = false
	m.count(r, o, err)
	for _, a := range alerts {
		it, e := o.items[news{a.ID, heard.Solved}], m.ledger.entries[a.ID]
		switch {
		case it == nil && r.Kind == api.ToAlertmanager: // it was only told again
		case err != nil && it != nil:
			it.retry = time.Now().Add(min(firstRetry<<min(it.failures, 16), lastRetry))
			it.failures++
		case err == nil && e != nil && e.tell(r.key, heard):
			m.changed(e)
		}
	}
}

// count notes whether a receiver was reached.
func (m *Manager) count(r receiver, o *outbox, err error) {
	switch {
	case r.Name == history:
	case err == nil:
		m.counts.Sent++
		o.failure = nil
	default:
		if m.counts.Failed++; o.failure == nil {
			m.cfg.Log.Warn("alert not delivered", "receiver", r.Name, "err", err)
		}
		o.failure = asFailure(err)
	}
}

func asFailure(err error) *api.Error {
	if e, ok := errors.AsType[*api.Error](err); ok {
		return e
	}
	return &api.Error{Message: err.Error()}
}

// Checks reports the receivers that messages of this gateway do not reach.
func (m *Manager) Checks() (all []api.Check) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, r := range m.settings.receivers {
		if o := m.outboxes[r.key]; o != nil && o.failure != nil {
			all = append(all, api.Check{
				Name: checkReceivers, Result: api.Warn, Text: fmt.Sprintf("receiver %q gets no alerts: %v", r.Name, o.failure),
				Hint: fmt.Sprintf("%s; then `gatemesh alert test %s`", o.failure.Hint, r.Name),
			})
		}
	}
	for _, name := range m.settings.suspended {
		all = append(all, api.Check{
			Name: checkReceivers, Result: api.Warn, Hint: "add it again, or `gatemesh alert receiver remove " + name + "`",
			Text: fmt.Sprintf("receiver %q gets no alerts: an evicted gateway, or a later version, has written it", name),
		})
	}
	return all
}

// Test implements [api.TestReceivers]. The test alert is solved at once, so that no incident stays open. A receiver
// that fails the test counts as failing until a message reaches it.
func (m *Manager) Test(ctx context.Context, name string) ([]api.Check, error) {
	s, err := m.current()
	if err != nil {
		return nil, err
	}
	all := slices.DeleteFunc(slices.Clone(s.receivers), func(r receiver) bool { return name != "" && r.Name != name })
	if len(all) == 0 && name != "" {
		return nil, s.noReceiver(name)
	} else if len(all) == 0 {
		return nil, api.Errorf(api.Invalid, "`gatemesh alert receiver add` adds one", "there is no receiver")
	}
	m.mu.Lock()
	firing := m.newMessage("test-" + strings.ToLower(rand.Text()[:11]))
	m.mu.Unlock()
	a := api.ClusterAlert{
		ID: firing.ID, Rule: "test", Category: "cluster", Severity: warning, Since: firing.Time, Text: "this is a test; nothing is wrong",
	}
	solved := firing
	firing.Alerts, a.Solved = []api.ClusterAlert{a}, &firing.Time
	solved.Status, solved.Alerts = notify.Solved, []api.ClusterAlert{a}
	checks := make([]api.Check, len(all))
	var tasks sync.WaitGroup
	for i, r := range all {
		tasks.Go(func() { checks[i] = m.test(ctx, r, firing, solved) })
	}
	tasks.Wait()
	return checks, ctx.Err()
}

// reached notes that a test has got through to a receiver, from any gateway.
func (m *Manager) reached(key string) {
	if o := m.outboxes[key]; o != nil {
		o.failure = nil
		for _, it := range o.items {
			it.retry, it.due = time.Time{}, time.Now()
		}
	}
	loop.Wake(m.wakeup)
}

func (m *Manager) test(ctx context.Context, r receiver, firing, solved notify.Message) api.Check {
	err := m.cfg.Send(ctx, r.NewReceiver, firing)
	if err == nil {
		err = m.cfg.Send(ctx, r.NewReceiver, solved)
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if err != nil {
		if ctx.Err() == nil { // else the caller has hung up
			m.outboxes[r.key] = cmp.Or(m.outboxes[r.key], &outbox{})
			m.outboxes[r.key].failure = asFailure(err)
		}
		return api.Check{Name: r.Name, Result: api.Fail, Text: err.Error(), Hint: asFailure(err).Hint}
	}
	m.reached(r.key)
	for _, p := range m.peers {
		p.reached = append(p.reached, r.key)
	}
	text := fmt.Sprintf("%s has sent a test alert and its end to %s", firing.Sender, notify.Server(r.NewReceiver))
	if r.Kind == api.ToSyslog {
		text += "; they were not refused, but syslog confirms nothing: look for them there"
	}
	return api.Check{Name: r.Name, Result: api.OK, Text: text}
}
