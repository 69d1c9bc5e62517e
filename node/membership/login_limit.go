package membership

import (
	"fmt"
	"maps"
	"net/netip"
	"sync"
	"time"
)

// Wrong passwords from one address lock out that user at that address, or the whole address, for loginLockout and only at this
// gateway. A global IPv6 address is counted by its /64, in which one host can use any address. Wrong passwords from many
// addresses only delay further logins; otherwise anybody could lock an administrator out.
const (
	maxUserHostFailures     = 3  // of a user from one address
	maxHostFailures         = 10 // of all users from one address
	userFailuresBeforeDelay = 20 // of a user from everywhere
	allFailuresBeforeDelay  = 60 // of all users from everywhere
	loginLockout            = 10 * time.Minute
	loginDelayStep          = time.Second // for each failure above these thresholds
	maxLoginDelay           = 10 * time.Second
	delayedLoginInterval    = time.Second // minimum time between two delayed logins of one user
)

// loginLimiter counts failed logins by user and address, by address, and by user.
type loginLimiter struct {
	userHost, host, user FailureCounter

	mu   sync.Mutex           // guards next
	next map[string]time.Time // when the next delayed login of a user may be checked
}

func newLoginLimiter() *loginLimiter {
	return &loginLimiter{
		userHost: FailureCounter{Limit: maxUserHostFailures, Lockout: loginLockout},
		host:     FailureCounter{Limit: maxHostFailures, Lockout: loginLockout},
		user:     FailureCounter{Lockout: loginLockout},
		next:     map[string]time.Time{},
	}
}

// takeTurn reports whether a delayed login of user may be checked now. If so, it blocks the user's other delayed logins for
// delayedLoginInterval. There is no queue, so many wrong logins cannot starve the correct login.
func (l *loginLimiter) takeTurn(user string, now time.Time) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	maps.DeleteFunc(l.next, func(_ string, t time.Time) bool { return !now.Before(t) })
	if _, taken := l.next[user]; taken {
		return false
	}
	l.next[user] = now.Add(delayedLoginInterval)
	return true
}

// begin counts a login attempt. It returns the remaining lockout, or the delay to apply to this attempt.
func (l *loginLimiter) begin(user string, from netip.Addr, now time.Time) (locked, delay time.Duration) {
	host, userHost := loginKeys(user, from)
	if locked = l.host.Begin(host, now); locked > 0 {
		return locked, 0
	}
	if locked = l.userHost.Begin(userHost, now); locked > 0 {
		l.host.Cancel(host)
		return locked, 0
	}
	_ = l.user.Begin(user, now) // has no limit
	one, all := l.user.Failures(user, now)
	beyond := max(0, one-userFailuresBeforeDelay, all-allFailuresBeforeDelay)
	return 0, min(time.Duration(beyond)*loginDelayStep, maxLoginDelay)
}

// succeed records that the password was correct. Earlier failures still count for other users and addresses.
func (l *loginLimiter) succeed(user string, from netip.Addr) {
	host, userHost := loginKeys(user, from)
	l.userHost.Succeed(userHost)
	l.host.Cancel(host)
	l.user.Cancel(user)
}

// cancel records that the password was not checked.
func (l *loginLimiter) cancel(user string, from netip.Addr) {
	host, userHost := loginKeys(user, from)
	l.userHost.Cancel(userHost)
	l.host.Cancel(host)
	l.user.Cancel(user)
}

func loginKeys(user string, from netip.Addr) (host, userHost string) {
	host = HostOf(from)
	return host, host + " " + user
}

// HostOf returns the key under which attempts from an address are counted: the address, or its /64 if it is global IPv6.
func HostOf(from netip.Addr) string {
	from = from.Unmap().WithZone("")
	if from.Is6() && !from.IsLinkLocalUnicast() && !from.IsPrivate() && !from.IsLoopback() {
		p, _ := from.Prefix(64) // never fails for IPv6
		return p.String()
	}
	return from.String()
}

// FailureCounter counts attempts to guess a secret, by source. An attempt counts as a failure as soon as it begins, so that
// concurrent attempts cannot bypass the limit.
type FailureCounter struct {
	Limit   int           // consecutive failures that lock a source; 0: no limit
	Lockout time.Duration // measured from the last failure; also how long failures count

	mu       sync.Mutex // guards the fields below
	bySource map[string]failureCount
	total    failureCount
}

// maxSources limits the size of bySource; the oldest entry is dropped. An attacker cannot fill the map within one lockout,
// because each password check takes a tenth of a second.
const maxSources = 8192

// failureCount is a number of failures in a row.
type failureCount struct {
	n    int
	last time.Time
}

func (f failureCount) unexpired(now time.Time, lockout time.Duration) failureCount {
	if now.Sub(f.last) >= lockout {
		return failureCount{}
	}
	return f
}

// Begin counts an attempt. If the source is locked, it returns the remaining lockout.
func (c *FailureCounter) Begin(source string, now time.Time) time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.bySource == nil {
		c.bySource = map[string]failureCount{}
	}
	maps.DeleteFunc(c.bySource, func(_ string, f failureCount) bool { return f.unexpired(now, c.Lockout).n == 0 })
	one := c.bySource[source]
	c.total = c.total.unexpired(now, c.Lockout)
	if c.Limit > 0 && one.n >= c.Limit {
		return one.last.Add(c.Lockout).Sub(now)
	}
	if one.n == 0 && len(c.bySource) >= maxSources {
		delete(c.bySource, c.oldest())
	}
	c.bySource[source] = failureCount{one.n + 1, now}
	c.total = failureCount{c.total.n + 1, now}
	return 0
}

// oldest returns the source whose last attempt is the longest ago. c.mu is held.
func (c *FailureCounter) oldest() (source string) {
	var last time.Time
	for k, f := range c.bySource {
		if last.IsZero() || f.last.Before(last) {
			source, last = k, f.last
		}
	}
	return source
}

// Failures returns the current failure counts of source and of all sources, including unfinished attempts.
func (c *FailureCounter) Failures(source string, now time.Time) (one, all int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.bySource[source].unexpired(now, c.Lockout).n, c.total.unexpired(now, c.Lockout).n
}

// Succeed records a successful attempt and clears the failures of source.
func (c *FailureCounter) Succeed(source string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.total.n = max(0, c.total.n-1)
	delete(c.bySource, source)
}

// Cancel undoes Begin for an attempt that was not checked.
func (c *FailureCounter) Cancel(source string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.total.n = max(0, c.total.n-1)
	if f := c.bySource[source]; f.n > 1 {
		c.bySource[source] = failureCount{f.n - 1, f.last}
	} else {
		delete(c.bySource, source)
	}
}

// Minutes formats a duration in whole minutes, rounded up.
func Minutes(d time.Duration) string {
	if n := int((d + time.Minute - 1) / time.Minute); n != 1 {
		return fmt.Sprintf("%d minutes", n)
	}
	return "1 minute"
}
