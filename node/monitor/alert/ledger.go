package alert

import (
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/monitor/alert/notify"
)

// Bounds of the ledger.
const (
	retention   = 30 * day // of solved alerts
	keptSolved  = 256
	maxEntries  = 2048
	maxText     = 400 // characters
	maxMessages = 4
	maxTold     = 2 * maxReceivers

	day = 24 * time.Hour
)

// key names a problem.
type key struct {
	Rule    string            `cbor:"1,keyasint"`
	Gateway cluster.GatewayID `cbor:"2,keyasint"`           // zero: the whole cluster
	Thing   string            `cbor:"3,keyasint,omitempty"` // a network, a receiver, an unknown check
}

func (k key) isGone() bool { return k.Rule == ruleDown || k.Rule == ruleCutOff || k.Rule == ruleAbsent }

// entry is one episode of a problem. Copies merge to the same in any order.
type entry struct {
	Key     key    `cbor:"1,keyasint"`
	Episode uint64 `cbor:"2,keyasint"`
	Raised  raised `cbor:"3,keyasint"`
	Solved  int64  `cbor:"4,keyasint,omitempty"` // milliseconds since 1970; 0: it fires
	// Moot says that a receiver which has not heard of it need not: it was solved while it was held back, or was no death.
	Moot bool            `cbor:"5,keyasint,omitempty"`
	Told map[string]told `cbor:"6,keyasint,omitempty"` // by the key of a receiver

	id string
}

// raised is what the gateway knew that raised an alert. Of several the first counts.
type raised struct {
	Since    int64             `cbor:"1,keyasint"` // milliseconds since 1970
	By       cluster.GatewayID `cbor:"2,keyasint"`
	Run      uint64            `cbor:"3,keyasint,omitempty"` // of the gateway that is gone; 0: unknown
	Category string            `cbor:"4,keyasint"`
	Severity string            `cbor:"5,keyasint"`
	Name     string            `cbor:"6,keyasint,omitempty"` // of Key.Gateway
	Text     string            `cbor:"7,keyasint"`
	Hint     string            `cbor:"8,keyasint,omitempty"`
}

// told is what a receiver has heard of an alert.
type told struct {
	Messages string `cbor:"1,keyasint"`           // IDs of those that said "firing", sorted, with spaces between; one but for a split
	Solved   bool   `cbor:"2,keyasint,omitempty"` // under all of them
}

func (t told) ids() []string { return strings.Fields(t.Messages) }

func (t told) merge(o told) told {
	ids := slices.Compact(slices.Sorted(slices.Values(append(t.ids(), o.ids()...))))
	all := strings.Join(ids[:min(len(ids), maxMessages)], " ")
	return told{all, t.Solved && t.Messages == all || o.Solved && o.Messages == all}
}

func (e *entry) fires() bool      { return e.Solved == 0 }
func (e *entry) since() time.Time { return time.UnixMilli(e.Raised.Since).UTC() }

func (e *entry) solve(now time.Time) { e.Solved = max(now.UnixMilli(), e.Raised.Since) }

// tell notes what a receiver has heard, and reports whether that is news.
func (e *entry) tell(receiver string, t told) bool {
	was := e.Told[receiver]
	t = was.merge(t)
	if e.Told == nil {
		e.Told = map[string]told{}
	}
	e.Told[receiver] = t
	if len(e.Told) > maxTold {
		delete(e.Told, slices.Max(slices.Collect(maps.Keys(e.Told))))
	}
	return t != was
}

func (e *entry) public() api.ClusterAlert {
	r := e.Raised
	a := api.ClusterAlert{
		ID: e.id, Rule: e.Key.Rule, Category: r.Category, Severity: r.Severity, Gateway: r.Name, Text: r.Text, Hint: r.Hint, Since: e.since(),
	}
	if !e.Key.Gateway.IsZero() {
		a.GatewayID = e.Key.Gateway.String()
	}
	if !e.fires() {
		a.Solved = new(time.UnixMilli(max(e.Solved, r.Since)).UTC())
	}
	return a
}

var (
	validName     = regexp.MustCompile(`^[a-zA-Z0-9][\w-]{0,39}$`)
	validMessages = regexp.MustCompile(`^\w{1,16}( \w{1,16}){0,3}$`)
)

// valid reports whether an entry from outside is within bounds, and its texts fit a header and a terminal.
func (e *entry) valid() bool {
	const year9999 = 253402300799999
	r := e.Raised
	ok := validName.MatchString(e.Key.Rule) && validName.MatchString(r.Category) && slices.Contains(api.Severities, r.Severity) &&
		r.Since > 0 && e.Solved >= 0 && max(r.Since, e.Solved) < year9999 && e.Episode < 1<<62 && len(e.Told) <= maxTold
	for _, text := range []string{e.Key.Thing, r.Name, r.Text, r.Hint} {
		ok = ok && text == notify.Line(text, maxText)
	}
	for receiver, t := range e.Told {
		ok = ok && (receiver == history || validName.MatchString(receiver)) && validMessages.MatchString(t.Messages)
	}
	return ok
}

// ledger is the alerts of a cluster, and who has heard of them.
type ledger struct {
	cluster string
	entries map[string]*entry // by ID
	latest  map[key]*entry
}

func newLedger(cluster string) *ledger {
	return &ledger{cluster: cluster, entries: map[string]*entry{}, latest: map[key]*entry{}}
}

func digest(parts ...string) string {
	sum := sha256.Sum256(fmt.Appendf(nil, "%q", parts))
	return hex.EncodeToString(sum[:8])
}

func (l *ledger) idOf(k key, episode uint64) string {
	return digest(l.cluster, k.Rule, k.Gateway.String(), k.Thing, fmt.Sprint(episode))
}

// firing returns the alert of a problem; nil if it has none.
func (l *ledger) firing(k key) *entry {
	if e := l.latest[k]; e != nil && e.fires() {
		return e
	}
	return nil
}

// raise begins the next episode of a problem; nil if the ledger is full. Gateways that do so at once get the same ID. The
// first episode has the day in its number, so that an ID does not come again after the ledger has forgotten it.
func (l *ledger) raise(k key, r raised) *entry {
	episode := uint64(r.Since/day.Milliseconds()) << 20
	if last := l.latest[k]; last != nil {
		episode = last.Episode + 1
	}
	e, _ := l.merge(entry{Key: k, Episode: episode, Raised: r})
	return e
}

// merge takes a copy of an entry. It returns the ledger's own, and whether that has changed; nil if the ledger is full.
func (l *ledger) merge(in entry) (e *entry, changed bool) {
	id := l.idOf(in.Key, in.Episode)
	if e = l.entries[id]; e == nil {
		if len(l.entries) >= maxEntries {
			return nil, false
		}
		e, changed = &entry{Key: in.Key, Episode: in.Episode, Raised: in.Raised, id: id}, true
		l.entries[id] = e
	}
	if a, b := in.Raised, e.Raised; cmp.Or(cmp.Compare(a.Since, b.Since), compareNodes(a.By, b.By)) < 0 {
		e.Raised, changed = a, true
	}
	if in.Solved > e.Solved || in.Moot && !e.Moot {
		e.Solved, e.Moot, changed = max(e.Solved, in.Solved), e.Moot || in.Moot, true
	}
	for receiver, t := range in.Told {
		changed = e.tell(receiver, t) || changed
	}
	if last := l.latest[e.Key]; last == nil || last.Episode < e.Episode {
		l.latest[e.Key] = e
	}
	return e, changed
}

// flaps reports whether a problem has come three times within the last hour.
func (l *ledger) flaps(e *entry, now time.Time) bool {
	third := l.entries[l.idOf(e.Key, e.Episode-2)]
	return third != nil && now.Sub(third.since()) < time.Hour
}

// sorted returns the entries that fit, the oldest first.
func (l *ledger) sorted(fits func(*entry) bool) (all []*entry) {
	for _, e := range l.entries {
		if fits(e) {
			all = append(all, e)
		}
	}
	slices.SortFunc(all, compareEntries)
	return all
}

func compareEntries(a, b *entry) int {
	return cmp.Or(cmp.Compare(a.Raised.Since, b.Raised.Since), cmp.Compare(a.id, b.id))
}

// prune forgets solved alerts that are old or too many. The last episode of a problem stays until raise cannot repeat its number.
func (l *ledger) prune(now time.Time) {
	solved := l.sorted(func(e *entry) bool { return !e.fires() })
	for i, e := range solved {
		age, last := now.Sub(time.UnixMilli(e.Solved)), l.latest[e.Key] == e
		if age > retention || len(solved)-i > keptSolved && (!last || age > 2*day) {
			delete(l.entries, e.id)
			if last {
				delete(l.latest, e.Key)
			}
		}
	}
}

func compareNodes(a, b cluster.GatewayID) int { return slices.Compare(a[:], b[:]) }
