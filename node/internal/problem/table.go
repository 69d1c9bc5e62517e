package problem

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/internal/printable"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/internal/peers"
)

// State is the name under which the mesh replicates [Table.Board].
const State = "problems"

const (
	// how long other gateways keep the old text of a problem, since many texts contain counters
	textAge     = time.Minute
	costlyAge   = 10 * time.Minute // how long a Background read reuses the result of a costly check
	probedAge   = 5 * time.Minute  // how long the results of doctor's probes stay in the table
	recentAge   = time.Second      // see Table.Recent
	refreshWait = 250 * time.Millisecond
)

// Limits of the problems of one gateway. They keep the lists readable, and the replicated value below the limit of a
// [mesh.Board].
const (
	maxOfKind = 8
	maxRows   = 128
	maxName   = 100 // bytes of a code or subject
	maxText   = 800 // bytes of a text or hint
)

// A Check returns the problems that it finds now, and optionally what it has found in order (see [Passed]). It sends no
// probes.
type Check func() []api.Check

// A Depth says which checks a read runs.
type Depth int

const (
	// Own runs only the checks of scope Gateway.
	Own Depth = iota
	// Background runs all checks, but the costly ones only every ten minutes. It is for readers that poll.
	Background
	// Fresh runs all checks.
	Fresh
)

// Config configures a Table. All fields but Advice are required.
type Config struct {
	Self     gateway.ID
	Peers    *peers.Tracker
	Departed func(gateway.ID) bool // reports whether a gateway is known to have left the cluster
	Log      *slog.Logger
	Advice   api.FlagAdvice // completes the hints of the problems that this gateway finds
}

// Table holds the problems of all gateways. It finds those of this gateway and of the cluster by running checks, and
// gets those of other gateways by replication. It is safe for concurrent use.
type Table struct {
	cfg   Config
	board *mesh.Board[rows]
	wake  chan struct{} // capacity 1

	// The results of checks. While the disk has a fault, nobody waits long for a check; see WatchDiskFault.
	ofGateway loop.Fallback[[]api.Check]
	ofCluster loop.Fallback[[]api.Check]

	checking    sync.Mutex // held while the checks of scope Gateway run
	publishing  sync.Mutex // held while own is computed; guards publishedAt
	publishedAt time.Time

	mu        sync.Mutex // guards the fields below
	checks    map[Scope][]Check
	costly    []Check
	diskFault Check
	own       result // of checks[Gateway]
	costs     result // of costly
	probed    result
	refreshed chan struct{} // closed and replaced when own is replaced
}

// result is what some checks have returned.
type result struct {
	checks []api.Check
	at     time.Time
}

// youngerThan returns the checks, and whether they are younger than age. If they are not, it returns nil.
func (r result) youngerThan(age time.Duration) ([]api.Check, bool) {
	if r.at.IsZero() || time.Since(r.at) >= age {
		return nil, false
	}
	return r.checks, true
}

// New returns a Table without checks.
func New(cfg Config) *Table {
	return &Table{
		cfg:       cfg,
		board:     mesh.NewBoard[rows](cfg.Self),
		wake:      make(chan struct{}, 1),
		checks:    map[Scope][]Check{},
		refreshed: make(chan struct{}),
		diskFault: func() []api.Check { return nil },
	}
}

// Board returns the state that the mesh must replicate under the name [State].
func (t *Table) Board() mesh.Stream { return t.board }

// Watch adds checks. Those of scope Gateway run every few seconds, one at a time. Those of scope Cluster run only when
// the table is read, possibly concurrently.
func (t *Table) Watch(scope Scope, checks ...Check) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.checks[scope] = append(t.checks[scope], checks...)
}

// WatchCostly adds checks of scope Cluster that read every device or session. See [Background].
func (t *Table) WatchCostly(checks ...Check) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.costly = append(t.costly, checks...)
}

// WatchDiskFault sets the check of scope Gateway that reports a disk that hangs or has failed. The check must not block.
// While it finds a problem, other checks may hang on the disk, so the table uses their last results if they take long.
func (t *Table) WatchDiskFault(check Check) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.diskFault = check
}

func (t *Table) checkDiskFault() []api.Check {
	t.mu.Lock()
	check := t.diskFault
	t.mu.Unlock()
	return check()
}

func (t *Table) hasDiskFault() bool { return len(t.checkDiskFault()) > 0 }

// SetProbed replaces the results of doctor's probes. They stay in the table for five minutes.
func (t *Table) SetProbed(checks []api.Check) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.probed = result{checks, time.Now()}
}

// Run keeps this gateway's problems current at the other gateways, until ctx ends.
func (t *Table) Run(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-t.wake:
			t.Refresh()
		case <-loop.After(loop.Period):
			view := t.cfg.Peers.View()
			if view.Any(peers.Gateway.Linked) {
				t.Refresh()
			}
			t.board.Prune(func(id gateway.ID) bool { return !view.Of(id).Linked() && t.cfg.Departed(id) })
		}
	}
}

// Wake makes Run call Refresh. It does not block.
func (t *Table) Wake() { loop.Wake(t.wake) }

// Refresh runs the checks of scope Gateway, publishes their problems, and returns their results, which the caller must
// not modify.
func (t *Table) Refresh() []api.Check {
	t.ofGateway.Call(t.checkGateway, t.hasDiskFault)
	t.publishing.Lock()
	defer t.publishing.Unlock()
	t.mu.Lock()
	probed, _ := t.probed.youngerThan(probedAge)
	t.mu.Unlock()
	found := normalize(t.advise(slices.Concat(t.checkDiskFault(), t.ofGateway.Last(), probed)))
	t.publish(found)
	t.mu.Lock()
	defer t.mu.Unlock()
	close(t.refreshed)
	t.refreshed = make(chan struct{})
	t.own = result{found, time.Now()}
	return found
}

func (t *Table) checkGateway() []api.Check {
	t.checking.Lock()
	defer t.checking.Unlock()
	t.mu.Lock()
	checks := t.checks[Gateway]
	t.mu.Unlock()
	return run(checks)
}

// publish replicates this gateway's problems at once if one has begun or ended, and after textAge if only texts have
// changed.
func (t *Table) publish(found []api.Check) {
	own := rows(slices.DeleteFunc(Only(found), func(c api.Check) bool { return KindOf(c).Scope != Gateway }))
	slices.SortStableFunc(own, BySeverity)
	own = own[:min(len(own), maxRows)]
	was, published := t.board.Of(t.cfg.Self)
	same := slices.EqualFunc(own, was, func(a, b api.Check) bool { return a.Name == b.Name && a.Subject == b.Subject })
	if published && same && (slices.Equal(own, was) || time.Since(t.publishedAt) < textAge) {
		return
	}
	t.publishedAt = time.Now()
	if err := t.board.Set(own); err != nil {
		t.cfg.Log.Error("cannot publish this gateway's problems", "err", err)
	}
}

// Checks runs checks, and returns all results for this gateway and the cluster, including those that have passed. The
// caller owns the slice.
func (t *Table) Checks(depth Depth) []api.Check {
	own := slices.Clone(t.Refresh())
	if depth == Own {
		return own
	}
	return append(own, t.ofCluster.Call(func() []api.Check { return t.checkCluster(depth) }, t.hasDiskFault)...)
}

func (t *Table) checkCluster(depth Depth) []api.Check {
	t.mu.Lock()
	checks := t.checks[Cluster]
	costly := t.costly
	costs, usable := t.costs.youngerThan(costlyAge)
	t.mu.Unlock()
	if depth == Fresh || !usable {
		costs = run(costly)
		t.mu.Lock()
		t.costs = result{costs, time.Now()}
		t.mu.Unlock()
	}
	return normalize(t.advise(append(run(checks), costs...)))
}

// Recent returns this gateway's problems as of at most a second ago, so that frequent calls are cheap. If the checks
// are stuck, or Run is not running, it returns the last result after a quarter of a second.
func (t *Table) Recent(ctx context.Context) []api.Check {
	t.mu.Lock()
	_, recent := t.own.youngerThan(recentAge)
	refreshed := t.refreshed
	t.mu.Unlock()
	if !recent {
		t.Wake()
		loop.Wait(ctx, refreshed, time.After(refreshWait))
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	return Only(t.own.checks)
}

// Peers returns the problems of the other gateways, which the caller must not modify. A gateway is missing from the map
// if its problems are unknown: it is not linked, its problems have not arrived over the present link, or they are
// invalid.
func (t *Table) Peers() map[gateway.ID][]api.Check {
	all := map[gateway.ID][]api.Check{}
	for g := range t.cfg.Peers.View().All() {
		if theirs, known := t.board.Of(g.ID); known && g.Presence == peers.Up {
			all[g.ID] = theirs
		}
	}
	return all
}

// Only returns the problems among checks, in a new slice.
func Only(checks []api.Check) []api.Check {
	return slices.DeleteFunc(append([]api.Check{}, checks...), func(c api.Check) bool { return c.Result == api.OK })
}

// BySeverity orders critical problems before warnings.
func BySeverity(a, b api.Check) int {
	rank := map[string]int{api.Fail: -1}
	return cmp.Compare(rank[a.Result], rank[b.Result])
}

func run(checks []Check) (all []api.Check) {
	for _, check := range checks {
		all = append(all, check()...)
	}
	return all
}

// advise completes the hints of checks, in place.
func (t *Table) advise(checks []api.Check) []api.Check {
	for i := range checks {
		checks[i].Hint = t.cfg.Advice.AddTo(checks[i].Hint)
	}
	return checks
}

// normalize bounds the results of checks. It replaces the problems of one kind beyond maxOfKind by their count, as when
// a power cut has set back the clocks of a whole site. A problem without a declared kind becomes CheckFailed, so that
// it still has an alert rule.
func normalize(checks []api.Check) (all []api.Check) {
	count := map[*Kind]int{}
	summary := map[*Kind]int{} // the index of the kind's last row, which the count may replace
	for _, c := range checks {
		if c.Result == api.OK {
			all = append(all, c)
			continue
		}
		if KindOf(c).Code == "" {
			c = CheckFailed.About(c.Name, c.Text, c.Hint)
		}
		k := KindOf(c)
		count[k]++
		if count[k] <= maxOfKind+1 {
			summary[k] = len(all)
			all = append(all, bounded(c))
			continue
		}
		text := fmt.Sprintf("%d more problems of this kind: %s", count[k]-maxOfKind, k.Summary)
		all[summary[k]] = k.About("others", text, "they are listed once the first problems are solved")
	}
	return all
}

// rows are the replicated problems of one gateway.
type rows []api.Check

// Valid bounds the rows of another gateway, and makes their texts printable. [mesh.Decode] calls it.
func (r *rows) Valid() bool {
	if len(*r) > maxRows {
		return false
	}
	for i, c := range *r {
		if c.Result != api.Warn && c.Result != api.Fail {
			return false
		}
		(*r)[i] = bounded(c)
	}
	return true
}

func bounded(c api.Check) api.Check {
	c.Name = line(c.Name, maxName)
	c.Subject = line(c.Subject, maxName)
	c.Text = line(c.Text, maxText)
	c.Hint = line(c.Hint, maxText)
	return c
}

// line returns s as one printable line of at most limit bytes.
func line(s string, limit int) string {
	return printable.Text(strings.ToValidUTF8(s[:min(len(s), limit)], ""))
}
