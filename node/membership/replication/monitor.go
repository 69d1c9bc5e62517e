// Package replication watches how far the other gateways are with the cluster's configuration. It raises alerts,
// repairs differences that changes alone do not remove, and lets deletions be forgotten once all gateways have them.
package replication

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"log/slog"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/loop"
)

// State is the name under which gateways exchange the cluster's configuration, see [mesh.Config].
const State = "config"

const (
	lagInterval         = 2 * time.Second  // between two looks at how far the peers are
	acknowledgeInterval = 10 * time.Minute // between two acknowledgements of deletions, with jitter
	repairPause         = 10 * time.Minute // between two repairs of one peer
)

// Config is what a Monitor works with. All of it is required.
type Config struct {
	Self  cluster.GatewayID
	Store *cluster.Store
	Mesh  *mesh.Mesh
	// Horizon is how long a gateway that is away keeps deletions from being forgotten.
	Horizon time.Duration
	Publish func(api.Event)
	// Outdated is told whether this gateway lacks changes that its store has refused, see [cluster.Store.Outdated].
	Outdated func(bool)
	Log      *slog.Logger
}

// Monitor compares the replicas of all gateways with this one.
type Monitor struct {
	cfg       Config
	lags      lagTable
	alerts    alertLog
	repairing sync.Mutex // held by the one repair that runs
}

// New returns a Monitor. The mesh is to serve its Handlers.
func New(cfg Config) *Monitor { return &Monitor{cfg: cfg} }

// Run works until ctx ends, and returns nil then.
func (m *Monitor) Run(ctx context.Context) error {
	var g errgroup.Group
	g.Go(func() error { m.watch(ctx); return nil })
	g.Go(func() error { m.acknowledge(ctx); return nil })
	g.Go(func() error { m.followOutdated(ctx); return nil })
	return g.Wait()
}

// watch raises and resolves alerts, and repairs replicas that differ without a reason.
func (m *Monitor) watch(ctx context.Context) {
	loop.Wait(ctx, m.cfg.Mesh.Awake(), nil)
	tick := time.Tick(lagInterval)
	repaired := map[cluster.GatewayID]time.Time{}
	for loop.Wait(ctx, nil, tick) {
		for peer, l := range m.measure() {
			now := time.Now()
			diverged := l.hasDiverged(m.cfg.Store.Digest(), now)
			m.alert(alertLag, peer, l.behindTooLong(now), "it has been behind for more than "+lagLimit.String())
			m.alert(alertRevocation, peer, l.revocations > 0, l.revocationText())
			m.alert(alertPush, peer, l.keepsFailing(), "changes cannot be exchanged with it")
			m.alert(alertDivergence, peer, diverged, "it has the same changes but different data")
			if diverged && now.Sub(repaired[peer]) > repairPause {
				repaired[peer] = now
				if _, err := m.Repair(ctx, peer); err != nil && !errors.Is(err, cluster.ErrReadOnly) {
					m.cfg.Log.Warn("replica repair failed", "peer", peer, "err", err)
				}
			}
		}
	}
}

// measure returns how far all other members are, and resolves the alerts about gateways that are members no longer.
func (m *Monitor) measure() map[cluster.GatewayID]lag {
	admissions, err := m.cfg.Store.Admissions()
	if err != nil {
		m.cfg.Log.Error("read admissions", "err", err)
		return nil
	}
	var others []cluster.GatewayID
	for _, a := range admissions {
		if node := cluster.NodeOf(a.Key); node != m.cfg.Self {
			others = append(others, node)
		}
	}
	for _, a := range m.alerts.recent(time.Now()) {
		if !slices.Contains(others, a.peer) {
			m.alert(a.kind, a.peer, false, "")
		}
	}
	isBehind := func(digest []byte) bool {
		cells, _, err := m.cfg.Store.Missing(digest)
		return err == nil && cells > 0
	}
	revocations := func(peer cluster.GatewayID, digest, upTo []byte) int {
		n, _ := m.cfg.Store.MissingRevocations(peer, digest, upTo) // isBehind has read the digest
		return n
	}
	return m.lags.update(others, m.cfg.Mesh.Progress(State), m.cfg.Store.Digest(), isBehind, revocations, time.Now())
}

// alert raises or resolves an alert. It is logged and published only when that changes.
func (m *Monitor) alert(kind alertKind, peer cluster.GatewayID, active bool, text string) {
	a, changed := m.alerts.set(kind, peer, active, text, time.Now())
	if !changed {
		return
	}
	event := api.Event{Kind: api.EventAlert, GatewayID: peer.String(), Text: string(kind) + ": " + a.text}
	if active {
		m.cfg.Log.Error("replication alert", "kind", kind, "peer", peer, "why", text)
	} else {
		event.Kind = api.EventAlertResolved
		m.cfg.Log.Info("replication alert resolved", "kind", kind, "peer", peer, "after", a.resolved.Sub(a.since))
	}
	m.cfg.Publish(event)
}

// acknowledge writes now and then which deletions this gateway has. Once all members have a deletion, all forget it.
func (m *Monitor) acknowledge(ctx context.Context) {
	for {
		period := min(acknowledgeInterval, m.cfg.Horizon/10)
		if loop.Sleep(ctx, period/2+rand.N(period)) != nil {
			return
		}
		err := m.cfg.Store.AcknowledgeTombstones(ctx, m.cfg.Horizon)
		if err != nil && !errors.Is(err, cluster.ErrReadOnly) && ctx.Err() == nil {
			m.cfg.Log.Warn("cannot acknowledge deletions", "err", err)
		}
	}
}

// Copies returns how many other gateways have everything on their disks that was written here up to a mark.
func (m *Monitor) Copies(mark cluster.Mark) (n int) {
	for _, p := range m.cfg.Mesh.Progress(State) {
		if p.Digest != nil && mark.In(p.Digest) && !p.Unsaved {
			n++
		}
	}
	return n
}

// Applied reports whether all linked gateways have applied everything that was written here up to a mark.
func (m *Monitor) Applied(mark cluster.Mark) bool {
	return !slices.ContainsFunc(m.cfg.Mesh.Progress(State), func(p mesh.Progress) bool { return !mark.In(p.Digest) })
}

// followOutdated tells Config.Outdated when the store begins to refuse changes of other gateways, and when it has caught up.
func (m *Monitor) followOutdated(ctx context.Context) {
	for {
		var again <-chan time.Time
		if m.cfg.Store.Outdated() { // the disk may have been full again when the store said that it had room
			again = time.After(lagInterval)
		}
		if !loop.Wait(ctx, m.cfg.Store.OutdatedChanged(), again) {
			return
		}
		if !m.cfg.Store.Room().ReadOnly {
			limited, cancel := context.WithTimeout(ctx, lagLimit)
			_ = m.cfg.Mesh.Resync(limited) // a peer that does not answer must not keep this gateway out of service
			cancel()
			m.cfg.Store.CaughtUp()
		}
		m.cfg.Outdated(m.cfg.Store.Outdated())
	}
}

// Status returns how far the other gateways are, and the alerts that are active or were until a day ago. The name of
// this gateway is left out.
func (m *Monitor) Status() (api.Sync, error) {
	out := api.Sync{Peers: []api.SyncPeer{}, Alerts: []api.Alert{}}
	names, err := m.cfg.Store.GatewayNames()
	if err != nil {
		return out, err
	}
	if out.Deletions, err = m.cfg.Store.CountTombstones(); err != nil {
		return out, err
	}
	out.Alerts = m.Alerts(names)
	out.Peers, err = m.Peers(names)
	return out, err
}

// Peers returns those of Status, without passing over the deletions. names are those of the gateways.
func (m *Monitor) Peers(names map[cluster.GatewayID]string) (all []api.SyncPeer, err error) {
	all = []api.SyncPeer{}
	for node, l := range m.measure() {
		p := api.SyncPeer{
			Name: names[node], ID: node.String(), Linked: l.linked, InSync: l.inSync, Failed: l.failures, Since: second(l.since),
			Revocations: l.revocations,
		}
		if !l.lastSeen.IsZero() {
			lastSeen := second(l.lastSeen)
			p.LastSeen = &lastSeen
			if p.Behind, p.Ahead, err = m.cfg.Store.Missing(l.digest); err != nil {
				return all, err
			}
			p.Differs = p.Behind == 0 && p.Ahead == 0 && !bytes.Equal(l.digest, m.cfg.Store.Digest())
		}
		all = append(all, p)
	}
	slices.SortFunc(all, func(a, b api.SyncPeer) int {
		return cmp.Or(cmp.Compare(a.Name, b.Name), cmp.Compare(a.ID, b.ID))
	})
	return all, nil
}

// Alerts returns those of Status, without reading the store. names are those of the gateways.
func (m *Monitor) Alerts(names map[cluster.GatewayID]string) []api.Alert {
	all := []api.Alert{}
	for _, a := range m.alerts.recent(time.Now()) {
		x := api.Alert{Kind: string(a.kind), Gateway: names[a.peer], ID: a.peer.String(), Text: a.text, Since: second(a.since)}
		if !a.resolved.IsZero() {
			resolved := second(a.resolved)
			x.Resolved = &resolved
		}
		all = append(all, x)
	}
	return all
}

func second(t time.Time) time.Time { return t.UTC().Truncate(time.Second) }
