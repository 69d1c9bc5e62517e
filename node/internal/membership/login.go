package membership

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/netip"
	"sync"
	"time"

	"gatemesh/cluster"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/mesh"
	"gatemesh/node/api"
)

// boundTokenTTL is the lifetime of a token that only one gateway can use: the result of a login or an adoption.
const boundTokenTTL = 10 * time.Minute

var errLogin = &mesh.RefusedError{
	Reason: "wrong user name or password",
	Hint: fmt.Sprintf("after %d wrong passwords a user is locked for %s; the lock applies only at that gateway, and only to the client's address",
		maxUserHostFailures, Minutes(loginLockout)),
}

// errLoginDelayed is errLogin while logins are delayed.
var errLoginDelayed = &mesh.RefusedError{
	Reason: errLogin.Reason,
	Hint: "many wrong passwords came from other addresses, so each attempt is delayed by some seconds; to join without a password use " +
		"`gatemesh token create`",
}

// AcceptLogin implements [mesh.Config.Login]: it returns a join token for a newcomer that has an administrator's password.
func (m *Manager) AcceptLogin(ctx context.Context, c mesh.Newcomer, user, password, code string) ([]byte, error) {
	from, who := c.Addr.Addr(), []any{"from", c.Addr, "gateway", c.Name, "user", truncated(user)}
	locked, delay := m.logins.begin(user, from, m.cfg.Now())
	if locked > 0 {
		m.unauthenticated.Warn("login refused: user is locked", append(who, "for", locked.Round(time.Second))...)
		return nil, &mesh.RefusedError{
			Reason: fmt.Sprintf("locked after too many wrong passwords, for another %s", Minutes(locked)),
			Hint:   "wait, log in at another gateway, or use a token: `gatemesh token create`",
		}
	}
	if delay > 0 {
		m.unauthenticated.Warn("logins are delayed: many wrong passwords came from several addresses",
			append(who, "by", delay)...)
	}
	u, ok, err := cluster.User{}, false, m.waitLoginTurn(ctx, user, delay)
	if err == nil {
		u, ok, err = m.checkPassword(ctx, user, password)
	}
	if err != nil {
		m.logins.cancel(user, from)
		m.unauthenticated.Warn("login not checked", append(who, "err", err)...)
		return nil, &mesh.RefusedError{Reason: "the password could not be checked", Hint: "try again in a minute"}
	}
	if !ok {
		m.unauthenticated.Warn("login refused: wrong name or password", who...)
		if delay > 0 {
			return nil, errLoginDelayed
		}
		return nil, errLogin
	}
	m.logins.succeed(user, from)
	if u.Stale {
		m.unauthenticated.Warn("login refused: the password is older than an eviction", who...)
		return nil, &mesh.RefusedError{
			Reason: "the password is older than the last eviction: the evicted gateway may know it",
			Hint:   fmt.Sprintf("set a new password at a member: `gatemesh user password %s`", user),
		}
	}
	if _, err := m.checkJoinRules(c); err != nil {
		m.unauthenticated.Warn("login refused by the cluster's settings", append(who, "err", err)...)
		return nil, err
	}
	if err := m.checkCode(ctx, u, code); err != nil { // check the code last, because the check consumes it
		m.unauthenticated.Warn("login refused: missing or wrong one-time code", append(who, "err", err)...)
		return nil, err
	}
	log := m.log.With(who...)
	ctx = cluster.WithActor(ctx, cluster.Actor{Name: user, Source: "login from " + c.Addr.Addr().String()})
	token, err := m.issueTokenFor(ctx, c.Key, "login of "+user)
	if err != nil {
		log.Error("cannot create the token for a login", "err", err)
		if refused, ok := errors.AsType[*mesh.RefusedError](err); ok {
			return nil, refused
		}
		return nil, &mesh.RefusedError{Reason: "cannot create a token", Hint: "the log of that gateway says why"}
	}
	log.Info("login accepted")
	return []byte(token.Secret.String()), nil
}

// waitLoginTurn sleeps for the given delay. If the delay is not zero, it then also waits for the user's next turn (see
// loginLimiter.takeTurn), so that the delayed logins of one user are spaced out.
func (m *Manager) waitLoginTurn(ctx context.Context, user string, delay time.Duration) error {
	err := loop.Sleep(ctx, delay)
	for delay > 0 && err == nil && !m.logins.takeTurn(user, time.Now()) {
		err = loop.Sleep(ctx, rand.N(delayedLoginInterval))
	}
	return err
}

// checkPassword reports whether user is an administrator with this password. It takes equally long if the user does not exist.
func (m *Manager) checkPassword(ctx context.Context, user, password string) (u cluster.User, ok bool, err error) {
	u, err = m.store.User(user)
	if err != nil && !errors.Is(err, cluster.ErrNotFound) {
		return u, false, err
	}
	if u.Role != cluster.RoleAdmin || u.Suspended || u.Disabled {
		u.Verifier = ""
	}
	ok, err = verifierOrDummy(u.Verifier).matches(ctx, meshHashSlots, password)
	return u, ok, err
}

// needsCode is the refusal reason that makes a newcomer prompt for a one-time code and log in again.
const needsCode = "the user needs a one-time code"

// checkCode returns a *mesh.RefusedError if the user needs a one-time code and code is not valid.
func (m *Manager) checkCode(ctx context.Context, u cluster.User, code string) error {
	if u.TOTP == "" {
		if required, err := m.store.RequiresTOTP(u.Role); required || err != nil {
			return &mesh.RefusedError{
				Reason: "administrators must use one-time codes, and the user has none",
				Hint:   "set up one-time codes on the web page, or use a token: `gatemesh token create`",
			}
		}
		return nil
	}
	if code == "" {
		return &mesh.RefusedError{Reason: needsCode, Hint: "give the code, or use a token: `gatemesh token create`"}
	}
	var refused *api.Error
	if err := m.cfg.CheckCode(ctx, u, code); errors.As(err, &refused) {
		return &mesh.RefusedError{Reason: refused.Message, Hint: refused.Hint}
	} else if err != nil {
		m.log.Error("check one-time code", "err", err)
		return &mesh.RefusedError{Reason: "the one-time code could not be checked", Hint: "the log of that gateway says why"}
	}
	return nil
}

// truncated bounds what an unauthenticated caller can write into a log line.
func truncated(s string) string { return s[:min(len(s), 64)] }

// Login holds the prompts with which a newcomer asks its operator for credentials. The functions are called at most once, in
// this order.
type Login struct {
	User string
	// Trust returns an error if the member's fingerprint is not trusted. The password is sent only after Trust has succeeded.
	Trust    func(where netip.AddrPort, fingerprint string) error
	Password func() (string, error)
	Code     func() (string, error) // only called if the user has one-time codes; may be nil
}

// loginForToken logs in at a member and stores the resulting join token in m.cfg.Token. A token from an earlier start is reused
// while it is valid.
func (m *Manager) loginForToken(ctx context.Context) error {
	if m.cfg.Login == nil || (m.cfg.Token != nil && m.cfg.Now().Before(m.cfg.Token.expires())) {
		return nil
	}
	text, err := m.login(ctx, m.cfg.Join)
	if err != nil {
		return err
	}
	t, err := ParseJoinToken(text)
	if err != nil {
		return fmt.Errorf("answer to the login: %w", err)
	}
	m.cfg.Token = &t
	return m.recordJoin()
}

// login logs in at the member at the target address, and exchanges an administrator's password for a join token.
func (m *Manager) login(ctx context.Context, target string) (string, error) {
	at, member, err := m.firstToAnswer(ctx, target)
	if err != nil {
		return "", err
	}
	if err := m.cfg.Login.Trust(at, member.String()); err != nil {
		return "", err
	}
	password, err := m.cfg.Login.Password()
	if err != nil {
		return "", err
	}
	cfg := mesh.LoginConfig{
		Key: m.cfg.Identity, Member: member, Name: m.name, Version: m.cfg.Version, Network: m.cfg.Network,
		User: m.cfg.Login.User, Password: password,
	}
	token, err := mesh.Login(ctx, cfg, at)
	if refused := (*mesh.RefusedError)(nil); errors.As(err, &refused) && refused.Reason == needsCode && m.cfg.Login.Code != nil {
		if cfg.Code, err = m.cfg.Login.Code(); err != nil {
			return "", err
		}
		token, err = mesh.Login(ctx, cfg, at)
	}
	return string(token), loginError(at, err)
}

// firstToAnswer returns the first address of host[:port] at which a gateway answers, and its ID.
func (m *Manager) firstToAnswer(ctx context.Context, target string) (at netip.AddrPort, id gateway.ID, err error) {
	addrs, err := m.resolveList(ctx, target)
	if len(addrs) == 0 {
		return at, id, err
	}
	for _, at = range addrs {
		limited, cancel := context.WithTimeout(ctx, joinTimeout)
		id, err = mesh.Identify(limited, m.cfg.Identity, m.cfg.Network, at)
		cancel()
		if err == nil {
			return at, id, nil
		}
	}
	return at, id, api.Hintf("use the mesh address of a running gateway, TCP port "+mesh.DefaultListen[1:]+" by default",
		"no gateway answers at %s: %w", target, err)
}

// loginError adds a hint.
func loginError(at netip.AddrPort, err error) error {
	var refused *mesh.RefusedError
	var other *mesh.WrongGatewayError
	switch {
	case errors.As(err, &refused):
		return api.Hintf(refused.Hint, "log in at %s: %s", at, refused.Reason)
	case errors.As(err, &other):
		return api.Hintf("somebody may be intercepting the connection: investigate before you log in", "%w", err)
	}
	return err
}

// Too many wrong passwords for one user from one address lock out that user at that address. Too many in total from one
// address lock out all users at that address. The lockout lasts for loginLockout and applies only at this gateway. All
// global IPv6 addresses in a /64 are treated as one address, because one host can use any of them. Wrong passwords from
// many addresses only delay further logins, because otherwise anybody could lock an administrator out.
const (
	maxUserHostFailures     = 3  // limit for one user from one address
	maxHostFailures         = 10 // limit for all users from one address
	userFailuresBeforeDelay = 20 // threshold for one user from all addresses
	allFailuresBeforeDelay  = 60 // threshold for all users from all addresses
	loginLockout            = 10 * time.Minute
	loginDelayStep          = time.Second // delay added for each failure above these thresholds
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
// delayedLoginInterval. Waiting logins poll takeTurn instead of queueing, so a correct login does not have to wait behind all
// earlier wrong logins.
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
	_ = l.user.Begin(user, now) // this counter has no limit, so it never locks
	one, all := l.user.Failures(user, now)
	beyond := max(0, one-userFailuresBeforeDelay, all-allFailuresBeforeDelay)
	return 0, min(time.Duration(beyond)*loginDelayStep, maxLoginDelay)
}

// succeed records that the password was correct. It clears the failures of this user at this address, but not the totals
// per address and per user.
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
	Limit   int           // number of consecutive failures that lock a source out; 0 means no limit
	Lockout time.Duration // length of a lockout, counted from the last failure; failures also expire after this time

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
