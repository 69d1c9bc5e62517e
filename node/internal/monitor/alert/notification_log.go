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

	"gatemesh/internal/gateway"
	"gatemesh/internal/printable"
	"gatemesh/node/api"
)

// Limits of the notification log.
const (
	retention     = 30 * day // how long resolved alerts are kept
	keptResolved  = 256
	maxEntries    = 2048
	maxText       = 400 // maximum text length, in characters
	maxMessages   = 4
	maxDeliveries = 2 * maxReceivers

	day = 24 * time.Hour
)

// key identifies a problem.
type key struct {
	Rule    string     `cbor:"1,keyasint"`
	Gateway gateway.ID `cbor:"2,keyasint"`           // zero: the whole cluster
	Thing   string     `cbor:"3,keyasint,omitempty"` // the subject, such as a network or a receiver
}

func (k key) isGone() bool { return k.Rule == ruleDown || k.Rule == ruleCutOff || k.Rule == ruleAbsent }

// entry is one occurrence of a problem. Replicas of an entry converge in any merge order.
type entry struct {
	Key      key    `cbor:"1,keyasint"`
	Episode  uint64 `cbor:"2,keyasint"`
	Raised   raised `cbor:"3,keyasint"`
	Resolved int64  `cbor:"4,keyasint,omitempty"` // Unix milliseconds; 0: firing
	// Obsolete is set if the alert no longer needs to be sent to receivers that have not heard of it. That is the case if
	// the alert was resolved while it was suppressed, or if the gateway that it reports as down never died.
	Obsolete   bool                `cbor:"5,keyasint,omitempty"`
	Deliveries map[string]delivery `cbor:"6,keyasint,omitempty"` // by receiver key
	// Ended is when a flapping problem was last present, in Unix milliseconds. Its alert is resolved minutes later.
	Ended int64 `cbor:"7,keyasint,omitempty"`

	id string
}

// raised holds the details recorded when an alert was raised. If several gateways raised it, the earliest wins.
type raised struct {
	Since    int64      `cbor:"1,keyasint"` // milliseconds since 1970
	By       gateway.ID `cbor:"2,keyasint"`
	Run      uint64     `cbor:"3,keyasint,omitempty"` // run ID of the gateway that is gone; 0: unknown
	Category string     `cbor:"4,keyasint"`
	Severity string     `cbor:"5,keyasint"`
	Name     string     `cbor:"6,keyasint,omitempty"` // name of Key.Gateway
	Text     string     `cbor:"7,keyasint"`
	Hint     string     `cbor:"8,keyasint,omitempty"`
	Silent   bool       `cbor:"9,keyasint,omitempty"` // see death.silent
}

// delivery records what a receiver has been sent about an alert.
type delivery struct {
	// IDs of the "firing" messages, sorted and space-separated; several only after a partition
	Messages string `cbor:"1,keyasint"`
	Resolved bool   `cbor:"2,keyasint,omitempty"` // a resolution was sent for every ID in Messages
}

func (t delivery) ids() []string { return strings.Fields(t.Messages) }

func (t delivery) merge(o delivery) delivery {
	ids := slices.Compact(slices.Sorted(slices.Values(append(t.ids(), o.ids()...))))
	all := strings.Join(ids[:min(len(ids), maxMessages)], " ")
	return delivery{all, (t.Resolved && t.Messages == all) || (o.Resolved && o.Messages == all)}
}

func (e *entry) fires() bool      { return e.Resolved == 0 }
func (e *entry) since() time.Time { return time.UnixMilli(e.Raised.Since).UTC() }

func (e *entry) resolve(now time.Time) { e.Resolved = max(now.UnixMilli(), e.Raised.Since) }

// markDelivered records a delivery to a receiver, and reports whether the entry changed.
func (e *entry) markDelivered(receiver string, t delivery) bool {
	was := e.Deliveries[receiver]
	t = was.merge(t)
	if e.Deliveries == nil {
		e.Deliveries = map[string]delivery{}
	}
	e.Deliveries[receiver] = t
	if len(e.Deliveries) > maxDeliveries {
		delete(e.Deliveries, slices.Max(slices.Collect(maps.Keys(e.Deliveries))))
	}
	return t != was
}

func (e *entry) public() api.ClusterAlert {
	r := e.Raised
	a := api.ClusterAlert{
		ID:       e.id,
		Rule:     e.Key.Rule,
		Category: r.Category,
		Severity: r.Severity,
		Gateway:  r.Name,
		Text:     r.Text,
		Hint:     r.Hint,
		Since:    e.since(),
		Subject:  e.Key.Thing,
	}
	if !e.Key.Gateway.IsZero() {
		a.GatewayID = e.Key.Gateway.String()
	}
	if !e.fires() {
		a.Resolved = new(time.UnixMilli(max(cmp.Or(e.Ended, e.Resolved), r.Since)).UTC())
	}
	return a
}

var (
	validName     = regexp.MustCompile(`^[a-zA-Z0-9][\w-]{0,39}$`)
	validMessages = regexp.MustCompile(`^\w{1,16}( \w{1,16}){0,3}$`)
)

// valid checks an entry that comes from a peer or from the file. It reports whether the entry is within the limits and
// its texts are safe to put in a header or print on a terminal.
func (e *entry) valid() bool {
	const year9999 = 253402300799999
	r := e.Raised
	ok := validName.MatchString(e.Key.Rule) && validName.MatchString(r.Category) &&
		slices.Contains(api.Severities, r.Severity) &&
		r.Since > 0 && min(e.Resolved, e.Ended) >= 0 && max(r.Since, e.Resolved, e.Ended) < year9999 && e.Episode < 1<<62 &&
		len(e.Deliveries) <= maxDeliveries
	for _, text := range []string{e.Key.Thing, r.Name, r.Text, r.Hint} {
		ok = ok && text == printable.Line(text, maxText)
	}
	for receiver, t := range e.Deliveries {
		ok = ok && (receiver == history || validName.MatchString(receiver)) && validMessages.MatchString(t.Messages)
	}
	return ok
}

// notificationLog holds a cluster's alerts and their delivery state.
type notificationLog struct {
	cluster string
	entries map[string]*entry // by ID
	latest  map[key]*entry
}

func newNotificationLog(cluster string) *notificationLog {
	return &notificationLog{cluster: cluster, entries: map[string]*entry{}, latest: map[key]*entry{}}
}

func digest(parts ...string) string {
	sum := sha256.Sum256(fmt.Appendf(nil, "%q", parts))
	return hex.EncodeToString(sum[:8])
}

func (l *notificationLog) idOf(k key, episode uint64) string {
	return digest(l.cluster, k.Rule, k.Gateway.String(), k.Thing, fmt.Sprint(episode))
}

// firing returns the firing alert for a problem, or nil.
func (l *notificationLog) firing(k key) *entry {
	if e := l.latest[k]; e != nil && e.fires() {
		return e
	}
	return nil
}

// nextEpisode returns the number of the next episode (occurrence) of a problem. Gateways that raise the same problem
// concurrently get the same number, and so the same alert ID; Manager.raise makes one exception. If the log has no
// earlier episode of the problem, the number is derived from the day on which the problem began. A fixed first number
// could repeat the ID of a pruned alert.
func (l *notificationLog) nextEpisode(k key, r raised) uint64 {
	if last := l.latest[k]; last != nil {
		return last.Episode + 1
	}
	return uint64(r.Since/day.Milliseconds()) << 20
}

// merge merges a replica of an entry into the log. It returns the log's own entry and reports whether that entry
// changed. If the log is full, it returns nil.
func (l *notificationLog) merge(in entry) (e *entry, changed bool) {
	id := l.idOf(in.Key, in.Episode)
	e = l.entries[id]
	if e == nil {
		if len(l.entries) >= maxEntries {
			return nil, false
		}
		changed = true
		e = &entry{Key: in.Key, Episode: in.Episode, Raised: in.Raised, id: id}
		l.entries[id] = e
	}
	if a, b := in.Raised, e.Raised; cmp.Or(cmp.Compare(a.Since, b.Since), compareNodes(a.By, b.By)) < 0 {
		e.Raised = a
		changed = true
	}
	if in.Resolved > e.Resolved || (in.Obsolete && !e.Obsolete) {
		e.Resolved = max(e.Resolved, in.Resolved)
		e.Obsolete = e.Obsolete || in.Obsolete
		changed = true
	}
	if in.Ended > e.Ended {
		e.Ended = in.Ended
		changed = true
	}
	for receiver, t := range in.Deliveries {
		changed = e.markDelivered(receiver, t) || changed
	}
	if last := l.latest[e.Key]; last == nil || last.Episode < e.Episode {
		l.latest[e.Key] = e
	}
	return e, changed
}

// flaps reports whether a problem has occurred three times within the last hour.
func (l *notificationLog) flaps(e *entry, now time.Time) bool {
	return len(l.sorted(func(o *entry) bool { return o.Key == e.Key && now.Sub(o.since()) < time.Hour })) >= 3
}

// sorted returns the entries that match the predicate, oldest first.
func (l *notificationLog) sorted(fits func(*entry) bool) (all []*entry) {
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

// prune deletes resolved alerts that are too old or exceed keptResolved. The last episode of a problem is kept for at
// least two days, even beyond keptResolved. If it were deleted sooner, nextEpisode could use its episode number again.
func (l *notificationLog) prune(now time.Time) {
	resolved := l.sorted(func(e *entry) bool { return !e.fires() })
	for i, e := range resolved {
		age, last := now.Sub(time.UnixMilli(e.Resolved)), l.latest[e.Key] == e
		if age > retention || (len(resolved)-i > keptResolved && (!last || age > 2*day)) {
			delete(l.entries, e.id)
			if last {
				delete(l.latest, e.Key)
			}
		}
	}
}
