package access

import (
	"context"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"runtime"
	"strings"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/membership"
)

// Wrong passwords lock only where they come from, never a name as such: otherwise anybody could lock an administrator out.
// A browser in which a person has logged in before is a source of its own, so it gets in even from the address of somebody
// who guesses (OWASP calls that a device cookie). What many sources guess together is bounded by a queue, which serves those
// first who have tried least.
const (
	maxNameFailures = 5  // of one name, from one address or in one browser
	maxHostFailures = 30 // of all names from one address, which may be that of a whole office
	lockout         = 10 * time.Minute
	browserLead     = 10 // attempts by which a known browser is ahead in the queue
	directorySlots  = 4  // questions to a directory at once
)

// attempt is who tries a password.
type attempt struct {
	name, host string
	browser    string // proves an earlier login under that name; "": there is none
}

// limits are those of one gateway.
type limits struct {
	now               func() time.Time
	hashes, directory *lane                     // apart, so that a slow directory neither delays nor locks a user
	provider          *queue                    // of OpenID
	entries           membership.FailureCounter // wrong passwords, by source and LDAP entry
	arrivals          membership.FailureCounter
	names             membership.FailureCounter
	codes             membership.FailureCounter // wrong one-time codes, by user
}

// lane is one way to check passwords.
type lane struct {
	queue
	hosts membership.FailureCounter
}

func newLane(slots int, rest func(time.Duration) time.Duration) *lane {
	return &lane{queue{free: slots, rest: rest}, membership.FailureCounter{Limit: maxHostFailures, Lockout: lockout}}
}

func newLimits(now func() time.Time) *limits {
	return &limits{
		now: now, hashes: newLane(1, restAfterHash), directory: newLane(directorySlots, restAfterDirectory),
		provider: &queue{free: directorySlots, rest: restAfterDirectory},
		entries:  membership.FailureCounter{Limit: maxNameFailures, Lockout: lockout},
		arrivals: membership.FailureCounter{Lockout: lockout},
		names:    membership.FailureCounter{Limit: maxNameFailures, Lockout: lockout},
		codes:    membership.FailureCounter{Limit: maxCodeFailures, Lockout: codeLockout},
	}
}

func restAfterHash(took time.Duration) time.Duration {
	return restOnCores(took, min(4, runtime.GOMAXPROCS(0)))
}

// restOnCores keeps work that runs on some cores at half of one. On a machine that is too busy for that to be measured,
// logging in must stay possible.
func restOnCores(took time.Duration, cores int) time.Duration {
	return min(took*time.Duration(2*cores-1), time.Second)
}

// restAfterDirectory keeps guessing slow where the server is fast.
func restAfterDirectory(took time.Duration) time.Duration { return 250*time.Millisecond - took }

// rank counts an attempt, whatever becomes of it, and returns its place in a queue: the lowest is served first.
func (l *limits) rank(a attempt) func() int {
	source, lead := a.host, 0
	if a.browser != "" {
		source, lead = "browser of "+strings.ToLower(a.name), browserLead // many cookies are no advantage
	}
	l.arrivals.Begin(source, l.now())
	return func() int {
		n, _ := l.arrivals.Failures(source, l.now())
		return n - lead
	}
}

// try runs check in its turn, unless the source is locked. The result errWrongPassword counts against the source.
func (l *limits) try(ctx context.Context, a attempt, q *lane, check func() error) error {
	now, name := l.now(), a.browser
	if a.browser == "" || l.names.Begin(name, now) > 0 { // a stolen cookie is no better than its address
		a.browser, name = "", a.host+" "+strings.ToLower(a.name)
	}
	rank := l.rank(a)
	if a.browser == "" {
		if locked := q.hosts.Begin(a.host, now); locked > 0 {
			return lockedError(locked)
		}
		if locked := l.names.Begin(name, now); locked > 0 {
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
	return api.Errorf(api.TooMany, "wait, use a browser in which you have logged in before, or log in at another gateway",
		"too many wrong passwords came from your address; it is locked for another %s", membership.Minutes(d))
}

// markBrowser returns the cookie that says that a name has logged in; "": there is no key for it. id is that of the user, if any.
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
	keys, _ := m.cfg.Keys() // without them no browser is known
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
