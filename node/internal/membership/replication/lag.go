package replication

import (
	"bytes"
	"fmt"
	"sync"
	"time"

	"gatemesh/cluster"
	"gatemesh/internal/gateway"
	"gatemesh/mesh"
)

const (
	lagLimit     = 30 * time.Second // a gateway that is behind for longer is reported
	failureLimit = 3                // consecutive failed exchanges that are reported

	// repairedNotice is how long a repaired exchange is reported. It outlasts the alert about the failure, which is
	// resolved a minute or two after the repair.
	repairedNotice = 5 * time.Minute

	// A member's digest (the summary of the changes that it has) may be 7.5 s old, because it is not sent after every
	// change. So a revocation that is missing from the last digest is not reported at once. It is reported if a digest
	// that arrives at least revocationGrace later still lacks it, or after revocationLimit in any case.
	revocationGrace = time.Second
	revocationLimit = 10 * time.Second
)

// lagTable tracks how far each member has replicated the cluster's configuration.
type lagTable struct {
	mu    sync.Mutex // guards peers
	peers map[gateway.ID]*lag
}

// lag is the replication progress of one member.
type lag struct {
	linked        bool
	digest        []byte    // the member's last digest, kept after it disconnects; nil if none has arrived
	saved         []byte    // the member's last digest whose changes were all on disk; nil if none has arrived
	lastSeen      time.Time // when the last digest arrived
	failures      uint64    // number of failed exchanges since the link came up
	oldFailures   uint64    // the value of the failures field when the member was last in sync
	inSync        bool
	hasBeenInSync bool      // at any time since this process started
	behind        bool      // the member is known to lack changes that this gateway has
	since         time.Time // when inSync or behind last changed
	sameVector    bool      // the member has our version vector, but other data
	differsSince  time.Time // when sameVector first held on this link since the member was in sync; else zero

	broken   bool      // exchanges kept failing, and the member has not been in sync since
	repaired time.Time // when broken was last cleared; zero: never

	revocations int       // number of overdue revocations that the member lacks
	expected    []byte    // our digest when the member began to lack a revocation; nil if it lacks none
	expectedAt  time.Time // when expected was set
}

// update updates l from the peer's progress. isBehind reports whether a digest lacks changes that this gateway has.
func (l *lag) update(p mesh.Progress, linked bool, ours []byte, isBehind func([]byte) bool, now time.Time) {
	wasInSync, wasBehind := l.inSync, l.behind
	l.linked = linked
	if linked && !p.DigestAt.IsZero() {
		l.digest = p.Digest
		l.lastSeen = p.DigestAt
		l.failures = p.FailedDeltas
		if !p.Unsaved {
			l.saved = p.Digest
		}
	} else if !linked && l.digest != nil { // the peer may have restarted and lost its unsaved changes
		l.digest = l.saved
	}
	l.inSync = linked && !l.lastSeen.IsZero() && bytes.Equal(l.digest, ours)
	l.hasBeenInSync = l.hasBeenInSync || l.inSync
	l.behind = !l.inSync && !l.lastSeen.IsZero() && isBehind(l.digest)
	if l.since.IsZero() || wasInSync != l.inSync || wasBehind != l.behind {
		l.since = now
	}
	l.sameVector = linked && !l.inSync && !l.lastSeen.IsZero() && cluster.SameVector(l.digest, ours)
	if !linked || l.inSync {
		l.differsSince = time.Time{}
	} else if l.sameVector && l.differsSince.IsZero() {
		l.differsSince = now
	}
	if l.inSync || l.failures < l.oldFailures {
		l.oldFailures = l.failures
	}
	switch {
	case l.keepsFailing():
		l.broken = true
	case l.broken && l.inSync:
		l.broken = false
		l.repaired = now
	}
}

// behindTooLong reports whether the peer has been behind for longer than lagLimit.
func (l *lag) behindTooLong(now time.Time) bool { return l.behind && now.Sub(l.since) > lagLimit }

// updateRevocations updates the number of overdue revocations that the peer lacks. It must be called after update. The
// parameter ours is this gateway's current digest. The function missing takes a current or earlier digest of this
// gateway, and returns how many of the revocations covered by that digest the peer lacks.
func (l *lag) updateRevocations(missing func(upTo []byte) int, ours []byte, now time.Time) {
	lacks := 0
	if l.behind {
		lacks = missing(ours)
	}
	l.revocations = 0
	switch {
	case lacks == 0:
		l.expected = nil
	case l.expected == nil || missing(l.expected) == 0:
		l.expected = ours
		l.expectedAt = now
	case l.lastSeen.Sub(l.expectedAt) > revocationGrace, now.Sub(l.expectedAt) > revocationLimit,
		!l.linked && now.Sub(l.expectedAt) > revocationGrace:
		l.revocations = lacks
	}
}

func (l *lag) revocationText() string {
	what := "1 revocation"
	if l.revocations != 1 {
		what = fmt.Sprintf("%d revocations", l.revocations)
	}
	return "it lacks " + what + " and may still allow the revoked access"
}

// keepsFailing reports whether exchanges with the peer fail repeatedly.
func (l *lag) keepsFailing() bool {
	return l.linked && !l.inSync && l.failures-l.oldFailures >= failureLimit
}

// hasDiverged reports whether the peer has the same version vector but different data, for too long to be explained by
// an exchange in progress. A replica in the middle of a delta looks the same, so a later digest must confirm that.
func (l *lag) hasDiverged(now time.Time) bool {
	return l.sameVector && l.lastSeen.After(l.differsSince) && now.Sub(l.differsSince) > lagLimit
}

// update updates the table from the progress of all members, drops former members, and returns a copy of the table.
func (t *lagTable) update(
	members []gateway.ID, progress []mesh.Progress, ours []byte, isBehind func([]byte) bool,
	revocations func(n gateway.ID, digest, upTo []byte) int, now time.Time,
) map[gateway.ID]lag {
	linked := map[gateway.ID]mesh.Progress{}
	for _, p := range progress {
		linked[p.Peer] = p
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	peers := map[gateway.ID]*lag{}
	out := map[gateway.ID]lag{}
	for _, n := range members {
		l := t.peers[n]
		if l == nil {
			l = &lag{}
		}
		p, ok := linked[n]
		l.update(p, ok, ours, isBehind, now)
		l.updateRevocations(func(upTo []byte) int { return revocations(n, l.digest, upTo) }, ours, now)
		peers[n] = l
		out[n] = *l
	}
	t.peers = peers
	return out
}

// HasBeenInSync reports whether a measurement since this process started has found a member's store equal to this
// gateway's. It does not block.
func (m *Monitor) HasBeenInSync(member gateway.ID) bool {
	m.lags.mu.Lock()
	defer m.lags.mu.Unlock()
	l := m.lags.peers[member]
	return l != nil && l.hasBeenInSync
}

// FindingKind says what a [Finding] is about.
type FindingKind string

// The kinds of findings.
const (
	Lag        FindingKind = "lag"        // the peer has been behind for too long
	Revocation FindingKind = "revocation" // the peer lacks a change that revokes a permission
	Push       FindingKind = "push"       // exchanges with the peer fail
	Divergence FindingKind = "divergence" // the peer has the same changes but different data
	Repaired   FindingKind = "repaired"   // exchanges with the peer failed, and have recently brought it back in sync
)

// Finding is something about another gateway's replica that an administrator should know.
type Finding struct {
	Peer gateway.ID
	Kind FindingKind
	Text string // calls the peer "it"
}

// findings returns what is to be reported about the peer now.
func (l *lag) findings(peer gateway.ID, now time.Time) (all []Finding) {
	if l.behindTooLong(now) {
		all = append(all, Finding{peer, Lag, "it has been behind for more than " + lagLimit.String()})
	}
	if l.revocations > 0 {
		all = append(all, Finding{peer, Revocation, l.revocationText()})
	}
	if l.keepsFailing() {
		all = append(all, Finding{peer, Push, "changes cannot be exchanged with it"})
	}
	if l.hasDiverged(now) {
		all = append(all, Finding{peer, Divergence, "its data differs although it has received the same changes"})
	}
	if !l.broken && !l.repaired.IsZero() && now.Sub(l.repaired) < repairedNotice {
		all = append(all, Finding{
			peer, Repaired, "changes could not be exchanged with it for a while; it is in sync again",
		})
	}
	return all
}
