// Package access decides who may use the API over HTTPS: people with a login, programs with an API token, and the holders of
// a setup link or an invitation. Each has a random secret, of which the cluster stores only a hash, as a [cluster.Grant].
//
//	authenticate.go   whose a secret is          login.go        logins begin and end
//	password.go       logging in by password     limit.go        guessing is slow, and locks nobody else out
//	totp.go           one-time codes             contact.go      what a cut-off gateway still believes
//	apitoken.go       API tokens                 setup.go        the first administrator
//	invitation.go     links that add a device    owner.go        devices of one's own
//	directory.go      LDAP and OpenID settings   directory_*.go  their people log in, and are rechecked
//	offboarding.go    devices end with their owner
//	writes.go         one person cannot flood the audit log
//	recovery.go       recovery codes             enrol_key.go    keys with which devices add themselves
package access

import (
	"context"
	"crypto/rand"
	"errors"
	"log/slog"
	"strconv"
	"strings"
	"sync"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/admin/directory"
	"gatemesh/node/api"
	"gatemesh/node/loop"
	"gatemesh/node/network/outbound"
)

// Config is what a Manager needs. All fields are required.
type Config struct {
	Self  cluster.GatewayID
	Store *cluster.Store
	// Keys returns secrets that all members have, and no evicted gateway.
	Keys func() ([][32]byte, error)
	// Spread waits a moment for the linked gateways to have what was written here, since the next request may go to any.
	Spread func(context.Context)
	Dialer outbound.Dialer // to directories
	Now    func() time.Time
	Log    *slog.Logger
	Warn   func(msg string, args ...any) // logs what anybody can cause, at a limited rate
}

// Manager lets people and programs in. Its methods take the [api.Caller] from their context.
type Manager struct {
	cfg      Config
	store    *cluster.Store
	limits   *limits
	contacts contacts
	setup    setup
	faults   faults
	writes   writeLimits
	adding   sync.Mutex // held from counting a person's devices until another is stored
	granting sync.Mutex // held from counting grants until another is stored

	offboardDue chan struct{} // capacity 1; wakes RunOffboarding
}

// New returns a Manager that follows the store.
func New(cfg Config) *Manager {
	m := &Manager{cfg: cfg, store: cfg.Store, limits: newLimits(cfg.Now), offboardDue: make(chan struct{}, 1)}
	m.contacts.heard = map[cluster.GatewayID]bool{}
	m.faults.byMethod = map[string]*directory.Fault{}
	m.faults.ofOwners = map[string][]api.Check{}
	m.followMembers()
	m.store.Subscribe(m.onChange)
	return m
}

func (m *Manager) onChange(refs []cluster.Ref) {
	kinds := map[string]bool{}
	for _, r := range refs {
		if kinds[r.Kind] = true; r.Kind == "setting" {
			m.onDirectoryChange(r.ID)
		}
	}
	if kinds["admission"] {
		m.followMembers()
	}
	if kinds["user"] || kinds["setting"] {
		m.endSetupIfDone()
	}
	if kinds["user"] || kinds["owner"] || kinds["device"] || kinds["token"] || kinds[string(cluster.GrantInvitation)] {
		loop.Wake(m.offboardDue)
	}
}

const day = 24 * time.Hour

// kept is how long a grant stays in the store after it has expired.
var kept = map[cluster.GrantKind]time.Duration{
	cluster.GrantLogin:      0,
	cluster.GrantAPIToken:   30 * day, // the list tells why a program has stopped working
	cluster.GrantInvitation: invitedTime,
	cluster.GrantEnrolKey:   30 * day, // a device is told that its key has expired
}

// Run deletes expired grants every hour, until ctx ends.
func (m *Manager) Run(ctx context.Context) error {
	tick := time.Tick(time.Hour)
	for loop.Wait(ctx, nil, tick) {
		m.writes.prune(m.cfg.Now())
		for kind, d := range kept {
			err := m.store.PurgeGrants(ctx, kind, m.cfg.Now().Add(-d))
			if err != nil && ctx.Err() == nil && !errors.Is(err, cluster.ErrReadOnly) {
				m.cfg.Log.Error("delete expired grants", "kind", kind, "err", err)
			}
		}
	}
	return nil
}

// Prefixes of secrets, by which people and scanners know them.
const (
	loginPrefix      = "gml1-"
	apiTokenPrefix   = "gma1-"
	setupPrefix      = "gms1-"
	invitationPrefix = "gmi1-"
	browserPrefix    = "gmb1-"
)

// newSecret returns 130 random bits after a prefix.
func newSecret(prefix string) string { return prefix + strings.ToLower(rand.Text()) }

// grant stores g under the hash of a secret, for ttl.
func (m *Manager) grant(ctx context.Context, g *cluster.Grant, secret string, ttl time.Duration) error {
	g.ID, g.Created = cluster.GrantIDOf(secret), m.cfg.Now().UTC().Truncate(time.Millisecond)
	g.Expires = g.Created.Add(ttl).Truncate(time.Second)
	return m.store.AddGrant(ctx, *g)
}

func (m *Manager) expired(g cluster.Grant) bool { return !m.cfg.Now().Before(g.Expires) }

// number returns the value of a setting that is one.
func (m *Manager) number(setting string) (int, error) {
	text, err := m.store.AdminSetting(setting)
	if err != nil {
		return 0, err
	}
	return strconv.Atoi(text)
}

// lifetime returns a TTL of the API, in which 0 seconds stand for the usual one.
func lifetime(seconds int, usual, most time.Duration) (time.Duration, error) {
	if seconds == 0 {
		return usual, nil
	}
	if seconds < 60 || seconds > int(most/time.Second) {
		return 0, api.Errorf(api.Invalid, "choose from 1 minute to "+strconv.Itoa(int(most/day))+" days",
			"it cannot be valid for %d seconds", seconds)
	}
	return time.Duration(seconds) * time.Second, nil
}

// creator returns who makes a grant.
func creator(ctx context.Context) string {
	if c := api.CallerOf(ctx); c.Name != "" {
		return c.Name
	}
	return "control socket"
}

// minRef is how many digits of an ID name a grant.
const minRef = 6

// find returns the grant that is called ref, or else the one whose ID begins with it. lists is the command that lists them.
func find(all []cluster.Grant, ref, what, lists string) (cluster.Grant, error) {
	var named, numbered []cluster.Grant
	for _, g := range all {
		if g.Name == ref && g.Kind != cluster.GrantLogin {
			named = append(named, g)
		}
		if len(ref) >= minRef && strings.HasPrefix(g.ID.String(), strings.ToLower(ref)) {
			numbered = append(numbered, g)
		}
	}
	if len(named) == 0 {
		named = numbered
	}
	switch len(named) {
	case 0:
		return cluster.Grant{}, api.Errorf(api.NotFound, lists+" lists them", "there is no %s %q", what, ref)
	case 1:
		return named[0], nil
	}
	return cluster.Grant{}, api.Errorf(api.Ambiguous, "use its id; "+lists+" shows it", "%q stands for %d %ss", ref, len(named), what)
}
