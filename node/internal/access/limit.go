package access

import (
	"cmp"
	"context"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"runtime"
	"slices"
	"strings"
	"sync"
	"time"

	"gatemesh/internal/buckets"
	"gatemesh/internal/fault"
)

// Wrong passwords lock out the client that sent them, never the account; otherwise anybody could lock an administrator
// out. A client is normally identified by its address. A browser in which the person has logged in before is identified
// by a cookie instead (OWASP's device cookie). That browser can thus log in even if it shares its address with an
// attacker. A queue bounds the total rate of attempts, and gives priority to the clients with the fewest attempts.
const (
	maxNameFailures = 5  // per name, from one address or one browser
	maxHostFailures = 30 // per address, for all names; a whole office may share an address
	lockout         = 10 * time.Minute
	browserLead     = 10 // head start of a known browser in the queue, in attempts
	directorySlots  = 4  // concurrent directory requests
)

// attempt identifies the source of a password attempt.
type attempt struct {
	name, host string
	browser    string // proof that the browser has logged in under this name before, or ""
}

// limits holds this gateway's login rate limits.
type limits struct {
	now               func() time.Time
	hashes, directory *lane          // separate, so that a slow directory cannot delay or lock out local users
	joins             *lane          // passwords at the mesh port: separate from hashes, except for the failures
	provider          *queue         // requests to the OpenID provider
	entries           FailureCounter // wrong passwords, by source and LDAP entry
	arrivals          FailureCounter
	names             FailureCounter
	codes             FailureCounter // wrong one-time codes, by user

	comparing   sync.Mutex     // held by ComparePassword
	comparisons FailureCounter // passwords that ComparePassword found different, by caller
}

// lane is the queue, the per-address failure counter and the limits for one method of checking passwords.
type lane struct {
	queue
	hosts                *FailureCounter
	nameLimit, hostLimit int
}

func newLimits(now func() time.Time) *limits {
	local := &FailureCounter{Lockout: lockout}
	return &limits{
		now:    now,
		hashes: &lane{queue{free: 1, rest: restAfterHash}, local, maxNameFailures, maxHostFailures},
		joins:  &lane{queue{free: 1, rest: restAfterJoin}, local, maxJoinNameFailures, maxJoinHostFailures},
		directory: &lane{
			queue{free: directorySlots, rest: restAfterDirectory},
			&FailureCounter{Lockout: lockout}, maxNameFailures,
			maxHostFailures,
		},
		provider: &queue{free: directorySlots, rest: restAfterDirectory},
		entries:  FailureCounter{Limit: maxNameFailures, Lockout: lockout},
		arrivals: FailureCounter{Lockout: lockout},
		names:    FailureCounter{Limit: maxNameFailures, Lockout: lockout},
		codes:    FailureCounter{Limit: maxCodeFailures, Lockout: codeLockout},

		comparisons: FailureCounter{Limit: maxNameFailures, Lockout: lockout},
	}
}

// restAfterJoin allows one password per second at the mesh port, from all sources together.
func restAfterJoin(took time.Duration) time.Duration {
	return max(restAfterHash(took), time.Second-took)
}

func restAfterHash(took time.Duration) time.Duration {
	return restOnCores(took, min(4, runtime.GOMAXPROCS(0)))
}

// restOnCores returns how long to pause after work that ran on the given number of cores, so that the average load is
// half a core. The pause is at most one second. On an overloaded machine the work appears to take much longer, and an
// unlimited pause would make logins impossible.
func restOnCores(took time.Duration, cores int) time.Duration {
	return min(took*time.Duration(2*cores-1), time.Second)
}

// restAfterDirectory pads each request to 250 ms, which keeps guessing slow even with a fast server.
func restAfterDirectory(took time.Duration) time.Duration { return 250*time.Millisecond - took }

// rank counts an attempt, regardless of its outcome, and returns a function that computes the attempt's queue priority.
// The lowest value is served first.
func (l *limits) rank(a attempt) func() int {
	source := a.host
	lead := 0
	if a.browser != "" {
		source = "browser of " + strings.ToLower(a.name) // all cookies of a name share one count
		lead = browserLead
	}
	l.arrivals.Begin(source, l.now())
	return func() int { return l.arrivals.Failures(source, l.now()) - lead }
}

// try runs the check function through the queue, unless the source is locked out. If check returns errWrongPassword,
// that counts as a failure of the source.
func (l *limits) try(ctx context.Context, a attempt, q *lane, check func() error) error {
	now := l.now()
	name := a.browser
	// no cookie, or it is locked out (maybe stolen): count by address
	if a.browser == "" || l.names.Begin(name, now) > 0 {
		a.browser = ""
		name = a.host + " " + strings.ToLower(a.name)
	}
	rank := l.rank(a)
	if a.browser == "" {
		if locked := q.hosts.beginWithin(q.hostLimit, a.host, now); locked > 0 {
			return lockedError(locked)
		}
		if locked := l.names.beginWithin(q.nameLimit, name, now); locked > 0 {
			q.hosts.Cancel(a.host)
			return lockedError(locked)
		}
	}
	err := q.do(ctx, rank, check)
	if errors.Is(err, errWrongPassword) {
		return err
	}
	if err == nil {
		l.names.Succeed(name)
	} else {
		l.names.Cancel(name)
	}
	if a.browser == "" {
		q.hosts.Cancel(a.host)
	}
	return err
}

func lockedError(d time.Duration) error {
	return fault.Errorf(fault.TooMany,
		"wait, use a browser in which you have logged in before, or log in at another gateway",
		"too many wrong passwords came from your address; it is locked for another %s", Minutes(d))
}

// markBrowser returns a cookie that proves that the named person has logged in, or "" if no key is available. id is the
// local user's ID, if any. After an OpenID login, id is the Caller.ID, and name is empty.
func (m *Manager) markBrowser(name, id string) string {
	keys, err := m.cfg.Keys()
	if err != nil {
		return ""
	}
	return browserCookie(keys[0], rand.Text(), name, id)
}

func (m *Manager) knowsBrowser(cookie, name, id string) bool {
	nonce, _, ok := strings.Cut(strings.TrimPrefix(cookie, browserPrefix), "-")
	if !ok {
		return false
	}
	keys, _ := m.cfg.Keys() // without keys no cookie is valid
	for _, key := range keys {
		if hmac.Equal([]byte(cookie), []byte(browserCookie(key, nonce, name, id))) {
			return true
		}
	}
	return false
}

func browserCookie(key [32]byte, nonce, name, id string) string {
	mac := hmac.New(sha256.New, key[:])
	mac.Write([]byte("gatemesh browser v1\x00" + nonce + "\x00" + id + "\x00" + strings.ToLower(name)))
	return browserPrefix + nonce + "-" + hex.EncodeToString(mac.Sum(nil)[:16])
}

const (
	maxWaiting = 256 // half of the admin port's connection limit
	maxWait    = 10 * time.Second
)

var errBusy = fault.Errorf(fault.TooMany, "try again; a browser in which you have logged in before is served first",
	"the gateway is busy checking other passwords")

// queue is a priority queue for a few slots of expensive work. Ranks are evaluated only when a slot becomes free or the
// queue is full, so a source that keeps trying loses priority while it waits.
type queue struct {
	rest func(took time.Duration) time.Duration // pause before a slot is reused

	mu      sync.Mutex // guards the fields below
	free    int        // free slots; 0 while there are waiters
	waiting []*waiter  // oldest first
}

type waiter struct {
	rank func() int
	turn chan bool // capacity 1; false means dropped from a full queue
}

func byRank(a, b *waiter) int { return cmp.Compare(a.rank(), b.rank()) }

// do runs work in a slot, or returns errBusy.
func (q *queue) do(ctx context.Context, rank func() int, work func() error) error {
	w := q.enter(rank)
	limit := time.NewTimer(maxWait)
	defer limit.Stop()
	select {
	case ok := <-w.turn:
		if !ok {
			return errBusy
		}
	case <-limit.C:
		q.leave(w)
		return errBusy
	case <-ctx.Done():
		q.leave(w)
		return context.Cause(ctx)
	}
	began := time.Now()
	defer func() { time.AfterFunc(q.rest(time.Since(began)), q.release) }()
	return work()
}

func (q *queue) enter(rank func() int) *waiter {
	q.mu.Lock()
	defer q.mu.Unlock()
	w := &waiter{rank, make(chan bool, 1)}
	if q.free > 0 {
		q.free--
		w.turn <- true
		return w
	}
	q.waiting = append(q.waiting, w)
	if len(q.waiting) > maxWaiting {
		last := slices.MaxFunc(q.waiting, byRank)
		q.remove(last)
		last.turn <- false
	}
	return w
}

// leave removes a waiter. If the waiter has just been granted a slot, leave releases that slot.
func (q *queue) leave(w *waiter) {
	q.mu.Lock()
	waited := q.remove(w)
	q.mu.Unlock()
	if !waited && <-w.turn {
		q.release()
	}
}

func (q *queue) release() {
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.waiting) == 0 {
		q.free++
		return
	}
	first := slices.MinFunc(q.waiting, byRank)
	q.remove(first)
	first.turn <- true
}

// remove removes w and reports whether it was waiting. q.mu must be held.
func (q *queue) remove(w *waiter) bool {
	n := len(q.waiting)
	q.waiting = slices.DeleteFunc(q.waiting, func(o *waiter) bool { return o == w })
	return len(q.waiting) < n
}

// Every write is replicated and stays in the audit log for months, so each gateway rate-limits the writes that need no
// special role. Logging out and removing a device are never refused: each undoes an earlier write, which was already
// rate-limited.
const (
	writeBurst    = 60
	writeInterval = time.Minute // time between writes once the burst is used up
)

// Kinds of writes. Each has its own budget, so that a person who has made too many changes can still log in.
const (
	loginWrites  = "logins"
	changeWrites = "changes"
)

// writeLimits has a token bucket for each person and kind of write. The zero value is ready to use.
type writeLimits struct{ buckets buckets.Map[[2]string] }

// take counts one write by a person, who is identified by an [api.Caller.ID]. If the person's budget is used up, it
// returns an *fault.Error with the code TooMany.
func (w *writeLimits) take(person, kind string, now time.Time) error {
	if !w.buckets.Take([2]string{person, kind}, buckets.Limit{Burst: writeBurst, Interval: writeInterval}, now) {
		return tooManyWrites(kind)
	}
	return nil
}

// check is like take, but does not count a write.
func (w *writeLimits) check(person, kind string, now time.Time) error {
	if w.buckets.IsUsedUp([2]string{person, kind}, now) {
		return tooManyWrites(kind)
	}
	return nil
}

func tooManyWrites(kind string) error {
	return fault.Errorf(fault.TooMany, "try again in a minute", "your account has made too many %s", kind)
}
