// Package access authenticates callers of the HTTPS API: people with a login, programs with an API token, and holders of a setup
// link or an invitation. Each caller has a random secret, of which the cluster stores only a hash, as a [cluster.Grant].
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
	// Keys returns secrets that all members share and that no evicted gateway knows.
	Keys func() ([][32]byte, error)
	// Spread waits briefly for local writes to replicate to the connected gateways, since the next request may go to any of
	// them.
	Spread func(context.Context)
	Dialer outbound.Dialer // for connections to directories
	Now    func() time.Time
	Log    *slog.Logger
	Warn   func(msg string, args ...any) // rate-limited log for events that unauthenticated clients can trigger
}

// Manager authenticates people and programs. Its methods take the [api.Caller] from their context.
type Manager struct {
	cfg      Config
	store    *cluster.Store
	limits   *limits
	contacts contacts
	setup    setup
	faults   faults
	writes   writeLimits
	adding   sync.Mutex // held from counting a person's devices until the new one is stored
	granting sync.Mutex // held from counting grants until the new one is stored

	offboardDue chan struct{} // capacity 1; wakes RunOffboarding
}

// New returns a Manager that is subscribed to store changes.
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

// grantRetention is how long an expired grant stays in the store.
var grantRetention = map[cluster.GrantKind]time.Duration{
	cluster.GrantLogin:      0,
	cluster.GrantAPIToken:   30 * day, // so that the token list shows why a program stopped working
	cluster.GrantInvitation: invitedTime,
	cluster.GrantEnrolKey:   30 * day, // so that a device can be told that its key expired
}

// Run deletes expired grants every hour, until ctx is done.
func (m *Manager) Run(ctx context.Context) error {
	tick := time.Tick(time.Hour)
	for loop.Wait(ctx, nil, tick) {
		m.writes.prune(m.cfg.Now())
		for kind, d := range grantRetention {
			err := m.store.PurgeGrants(ctx, kind, m.cfg.Now().Add(-d))
			if err != nil && ctx.Err() == nil && !errors.Is(err, cluster.ErrReadOnly) {
				m.cfg.Log.Error("delete expired grants", "kind", kind, "err", err)
			}
		}
	}
	return nil
}

// Prefixes that let people and secret scanners recognise each kind of secret.
const (
	loginPrefix      = "gml1-"
	apiTokenPrefix   = "gma1-"
	setupPrefix      = "gms1-"
	invitationPrefix = "gmi1-"
	browserPrefix    = "gmb1-"
)

// newSecret returns prefix followed by 130 random bits.
func newSecret(prefix string) string { return prefix + strings.ToLower(rand.Text()) }

// grant stores g under the hash of secret, valid for ttl.
func (m *Manager) grant(ctx context.Context, g *cluster.Grant, secret string, ttl time.Duration) error {
	g.ID, g.Created = cluster.GrantIDOf(secret), m.cfg.Now().UTC().Truncate(time.Millisecond)
	g.Expires = g.Created.Add(ttl).Truncate(time.Second)
	return m.store.AddGrant(ctx, *g)
}

func (m *Manager) expired(g cluster.Grant) bool { return !m.cfg.Now().Before(g.Expires) }

// intSetting returns the value of an integer setting.
func (m *Manager) intSetting(setting string) (int, error) {
	text, err := m.store.AdminSetting(setting)
	if err != nil {
		return 0, err
	}
	return strconv.Atoi(text)
}

// lifetime validates a TTL from the API and converts it to a duration. A TTL of 0 seconds selects the given default.
func lifetime(seconds int, usual, most time.Duration) (time.Duration, error) {
	if seconds == 0 {
		return usual, nil
	}
	if seconds < 60 || seconds > int(most/time.Second) {
		return 0, api.Errorf(api.Invalid, "choose from 1 minute to "+strconv.Itoa(int(most/day))+" days",
			"a lifetime of %d seconds is out of range", seconds)
	}
	return time.Duration(seconds) * time.Second, nil
}

// creator returns the caller's name, to be recorded as the creator of a grant.
func creator(ctx context.Context) string {
	if c := api.CallerOf(ctx); c.Name != "" {
		return c.Name
	}
	return "control socket"
}

// minRef is the length of the shortest ID prefix that selects a grant.
const minRef = 6

// find returns the grant named ref, or else the grant whose ID starts with ref. lists is the CLI command that error hints
// suggest.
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
	return cluster.Grant{}, api.Errorf(api.Ambiguous, "use its id; "+lists+" shows it", "%q matches %d %ss", ref, len(named), what)
}
