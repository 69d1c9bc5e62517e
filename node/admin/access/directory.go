package access

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"

	"gatemesh/cluster"
	"gatemesh/node/admin/directory"
	"gatemesh/node/api"
)

// directorySettings names the setting of each method of logging in.
var directorySettings = map[string]string{api.ByLDAP: cluster.SettingLDAP, api.ByOIDC: cluster.SettingOIDC}

// Directory returns the settings that count, with their secrets.
func (m *Manager) Directory() (d api.Directory, err error) {
	for setting, into := range map[string]any{cluster.SettingLDAP: &d.LDAP, cluster.SettingOIDC: &d.OIDC} {
		stored, err := m.store.Directory(setting)
		if err != nil {
			return api.Directory{}, err
		}
		if len(stored.Settings) > 0 && json.Unmarshal(stored.Settings, into) != nil {
			return api.Directory{}, fmt.Errorf("the setting %s is damaged", setting)
		}
	}
	return d, nil
}

// usableDirectory is Directory for logging in: damaged settings count as none, so that they keep no user out.
func (m *Manager) usableDirectory() api.Directory {
	d, err := m.Directory()
	if err != nil {
		m.cfg.Warn("read directory settings", "err", err)
	}
	return d
}

// CompleteDirectory returns settings with the stored secrets that they may keep, or an *api.Error if they are not valid.
func (m *Manager) CompleteDirectory(d api.Directory) (api.Directory, error) {
	d = directory.KeepSecrets(d, m.usableDirectory())
	return d, directory.Validate(d)
}

// SetDirectory stores complete settings.
func (m *Manager) SetDirectory(ctx context.Context, d api.Directory) error {
	var ldap, oidc cluster.Directory
	var err error
	if d.LDAP != nil {
		ldap, err = encodeDirectory(d.LDAP, d.LDAP.URL, d.LDAP.Groups)
	}
	if d.OIDC != nil && err == nil {
		oidc, err = encodeDirectory(d.OIDC, d.OIDC.Issuer, d.OIDC.Groups)
	}
	if err != nil {
		return err
	}
	return m.store.SetDirectories(ctx, map[string]cluster.Directory{cluster.SettingLDAP: ldap, cluster.SettingOIDC: oidc})
}

// encodeDirectory puts the highest roles first in the summary, whose end may be cut off.
func encodeDirectory(settings any, server string, groups map[string]string) (cluster.Directory, error) {
	summary := []string{server}
	for _, role := range api.Roles {
		for _, group := range slices.Sorted(maps.Keys(groups)) {
			if groups[group] == role {
				summary = append(summary, role+":"+group)
			}
		}
	}
	b, err := json.Marshal(settings)
	if len(b) > cluster.MaxValue/2 {
		err = api.Errorf(api.Invalid, "use fewer groups, or a shorter CA", "the directory's settings are too large")
	}
	return cluster.Directory{Summary: strings.Map(printable, strings.Join(summary, " ")), Settings: b}, err
}

// server is a directory of either kind.
type server interface {
	Source() string
	Probe(context.Context) error
	Recheck(ctx context.Context, handle string) (directory.Person, error)
	// VerifyRefusal returns nil if it is an explicit answer that a person is not found or, if found, has no role.
	VerifyRefusal(ctx context.Context, found bool) error
}

// LDAP returns the client for the server of valid settings.
func (m *Manager) LDAP(s api.LDAP) directory.LDAP {
	return directory.LDAP{LDAP: s, Dialer: m.cfg.Dialer}
}

// OpenID returns the client for the provider of valid settings.
func (m *Manager) OpenID(s api.OIDC) directory.OpenID {
	return directory.OpenID{OIDC: s, Dialer: m.cfg.Dialer}
}

// serverOf returns the directory for a method of logging in, and the roles of its groups; nil: there is none.
func (m *Manager) serverOf(d api.Directory, method string) (server, map[string]string) {
	switch {
	case method == api.ByLDAP && d.LDAP != nil:
		return m.LDAP(*d.LDAP), d.LDAP.Groups
	case method == api.ByOIDC && d.OIDC != nil:
		return m.OpenID(*d.OIDC), d.OIDC.Groups
	}
	return nil, nil
}

// hasAdminGroup reports whether somebody can log in as an administrator by a directory.
func (m *Manager) hasAdminGroup(d api.Directory) bool {
	for method := range directorySettings {
		if _, roles := m.serverOf(d, method); slices.Contains(slices.Collect(maps.Values(roles)), api.RoleAdmin) {
			return true
		}
	}
	return false
}

// faults remembers what this gateway has last seen of each directory.
type faults struct {
	mu       sync.Mutex // guards the fields below
	byMethod map[string]*directory.Fault
	ofOwners map[string][]api.Check // warnings of the last round of rechecks, by method
}

// noteFault takes the outcome of a question to a directory. An error that is no fault is an answer, too.
func (m *Manager) noteFault(ctx context.Context, method string, err error) {
	if ctx.Err() != nil { // the caller has given up
		return
	}
	fault, _ := errors.AsType[*directory.Fault](err)
	m.faults.mu.Lock()
	was := m.faults.byMethod[method]
	m.faults.byMethod[method] = fault
	m.faults.mu.Unlock()
	if fault != nil && was == nil {
		m.cfg.Warn("directory cannot be used", "method", method, "err", fault)
	}
}

// onDirectoryChange forgets the fault of former settings.
func (m *Manager) onDirectoryChange(setting string) {
	m.faults.mu.Lock()
	defer m.faults.mu.Unlock()
	maps.DeleteFunc(m.faults.byMethod, func(method string, _ *directory.Fault) bool { return directorySettings[method] == setting })
}

// CheckDirectories returns a warning for each directory whose people cannot log in here, or whose owners are in doubt. It asks
// no server.
func (m *Manager) CheckDirectories() (checks []api.Check) {
	for _, method := range slices.Sorted(maps.Keys(directorySettings)) {
		m.faults.mu.Lock()
		fault := m.faults.byMethod[method]
		checks = append(checks, m.faults.ofOwners[method]...)
		m.faults.mu.Unlock()
		if stored, err := m.store.Directory(directorySettings[method]); err == nil && stored.Suspended {
			checks = append(checks, api.Check{
				Name: method, Result: api.Warn, Text: "the directory's settings may be from somebody who had an evicted gateway, so they do not count",
				Hint: "set them again, or remove them: `gatemesh directory`",
			})
		} else if fault != nil {
			checks = append(checks, api.Check{
				Name: method, Result: api.Warn, Text: fault.Summary + "; its people cannot log in here, and are not rechecked",
				Hint: "local users can log in; `gatemesh directory test` says more",
			})
		}
	}
	return append(checks, m.checkLDAPNeedsNoCode()...)
}

// checkLDAPNeedsNoCode warns if LDAP gives a role that requires one-time codes, since only users can have them.
func (m *Manager) checkLDAPNeedsNoCode() []api.Check {
	_, roles := m.serverOf(m.usableDirectory(), api.ByLDAP)
	for _, role := range slices.Sorted(maps.Values(roles)) {
		if required, _ := m.store.RequiresTOTP(role); required { // other checks report a store that cannot be read
			return []api.Check{{
				Name: api.ByLDAP, Result: api.Warn, Hint: "give that role only to local users, or through an OpenID provider with a second factor",
				Text: "the role " + role + " requires one-time codes, but people of the LDAP server get it with a password alone",
			}}
		}
	}
	return nil
}
