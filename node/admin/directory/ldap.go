package directory

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"regexp"
	"strings"
	"time"
	"unicode"

	"github.com/go-ldap/ldap/v3"

	"gatemesh/node/api"
	"gatemesh/node/network/outbound"
)

// LDAP is a client for an LDAP server; its settings must be valid. Each call opens its own connections and takes at most five
// seconds.
type LDAP struct {
	api.LDAP
	Dialer outbound.Dialer
}

const (
	placeholder = "{name}"
	// defaultFilter matches users (not computers) in Active Directory, and entries by uid on other servers.
	defaultFilter = "(|(&(sAMAccountType=805306368)(|(sAMAccountName={name})(userPrincipalName={name})))" +
		"(&(uid={name})(|(nsUniqueId=*)(entryUUID=*))))"
)

// Source returns a hash of the settings that determine people's identities. A login becomes invalid when the hash changes.
func (l LDAP) Source() string { return digest(api.ByLDAP, l.URL, l.BaseDN, l.Filter) }

// Login checks a password. Before sending it to the server, Login calls mayTry with the person's ID: several spellings of a name
// match one entry, and the server counts their failures together.
//
// The error is [ErrWrongPassword], a [Fault] or, only after a correct password, an error with the code Forbidden.
func (l LDAP) Login(ctx context.Context, name, password string, mayTry func(id string) bool) (Person, error) {
	if password == "" { // the server would accept it as an anonymous bind
		return Person{}, ErrNotAsked
	}
	if strings.ContainsFunc(name, unicode.IsControl) { // Samba reads a name only up to a NUL
		return Person{}, ErrNotAsked
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	c, err := l.connect(ctx)
	if err != nil {
		return Person{}, ldapFault(ctx, err)
	}
	e, err := l.find(c, l.byName(name))
	switch {
	case errors.Is(err, errSeveral):
		return Person{}, l.dummyBind(ctx, "several entries have the name")
	case err != nil:
		return Person{}, ldapFault(ctx, err)
	case e == nil:
		return Person{}, l.dummyBind(ctx, "no entry has the name")
	case !mayTry(e.id()):
		return Person{}, l.dummyBind(ctx, "too many wrong passwords for the entry")
	}
	if err := l.bind(ctx, e.DN, password); err != nil {
		return Person{}, err
	}
	if e.disabled(time.Now()) {
		return Person{}, refusals["533"]
	}
	p, err := l.person(c, e)
	if err != nil {
		return Person{}, ldapFault(ctx, err)
	}
	if Role(l.Groups, p.Groups) == "" {
		return Person{}, noRole(p.Name)
	}
	return p, nil
}

// Probe returns a [Fault] unless the server accepts the service account.
func (l LDAP) Probe(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	if _, err := l.connect(ctx); err != nil {
		return ldapFault(ctx, err)
	}
	return nil
}

// Recheck looks up the current state of the person with the given Handle. The error is [ErrGone] or a [Fault].
func (l LDAP) Recheck(ctx context.Context, handle string) (Person, error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	c, err := l.connect(ctx)
	if err != nil {
		return Person{}, ldapFault(ctx, err)
	}
	e, err := l.find(c, "(&"+handleFilter(handle)+l.filter("*")+")")
	if err != nil {
		return Person{}, ldapFault(ctx, err)
	}
	if e == nil || e.disabled(time.Now()) {
		return Person{}, ErrGone
	}
	p, err := l.person(c, e)
	if err != nil {
		return Person{}, ldapFault(ctx, err)
	}
	return p, nil
}

// VerifyRefusal returns a [Fault] if wrong settings or service account permissions could explain a refusal. That is the case if
// the filter matches nobody or, for a person who was found but has no role, if a group is missing or no memberships are
// readable.
func (l LDAP) VerifyRefusal(ctx context.Context, found bool) error {
	const hint = "check the settings, and what the bind account may read"
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	c, err := l.connect(ctx)
	if err != nil {
		return ldapFault(ctx, err)
	}
	anybody := l.filter("*")
	if found {
		anybody = "(&" + anybody + "(memberOf=*))"
	}
	if e, err := l.find(c, anybody); err != nil && !errors.Is(err, errSeveral) {
		return ldapFault(ctx, err)
	} else if err == nil && e == nil {
		return &Fault{ldapServer + " shows no people", "no entry below the base DN matches " + printable(anybody, maxText), hint}
	}
	for group := range l.Groups {
		if !found || group == api.EveryGroup {
			continue
		}
		if e, err := read(c, group, "1.1"); err != nil { // no attributes
			return ldapFault(ctx, err)
		} else if e == nil {
			return &Fault{ldapServer + " lacks a group of the settings", printable(group, maxText), hint}
		}
	}
	return nil
}

func (l LDAP) filter(value string) string {
	return strings.ReplaceAll(cmp.Or(l.Filter, defaultFilter), placeholder, value)
}

// byName returns the search filter for a login name, which may have the form DOMAIN\name.
func (l LDAP) byName(name string) string {
	if _, short, ok := strings.Cut(name, `\`); ok {
		name = short
	}
	return l.filter(ldap.EscapeFilter(strings.TrimSpace(name)))
}

// dummyBind binds with a random DN, so that the refusal takes about as long as for a wrong password.
func (l LDAP) dummyBind(ctx context.Context, why string) error {
	if f, ok := errors.AsType[*Fault](l.bind(ctx, "cn="+rand.Text()+","+l.BaseDN, rand.Text())); ok {
		return f
	}
	return fmt.Errorf("%w: %s", ErrWrongPassword, why)
}

// bind checks a password on a separate connection, because servers differ in which identity a connection has after a failed
// bind.
func (l LDAP) bind(ctx context.Context, dn, password string) error {
	c, err := l.dial(ctx)
	if err != nil {
		return ldapFault(ctx, err)
	}
	defer c.Close()
	answer, err := c.SimpleBind(ldap.NewSimpleBindRequest(dn, password, []ldap.Control{ldap.NewControlBeheraPasswordPolicy()}))
	if answer == nil || ldap.IsErrorAnyOf(err, ldap.ErrorNetwork, ldap.LDAPResultBusy, ldap.LDAPResultUnavailable) {
		return ldapFault(ctx, err)
	}
	return bindError(answer.Controls, err)
}

// refusals maps Active Directory error codes to the errors that a server reveals only after a correct password. A locked account
// (775) is revealed to anybody, so it stays an ErrWrongPassword.
var refusals = map[string]*api.Error{
	"530": api.Errorf(api.Forbidden, "ask your account's administrator", "your account may not log in at this time"),
	"531": api.Errorf(api.Forbidden, "ask your account's administrator", "your account may log in at certain computers only"),
	"532": api.Errorf(api.Forbidden, "change it, then log in again", "your password has expired"),
	"533": api.Errorf(api.Forbidden, "ask your account's administrator", "your account is disabled"),
	"701": api.Errorf(api.Forbidden, "ask your account's administrator", "your account has expired"),
	"773": api.Errorf(api.Forbidden, "change it, then log in again", "your password must be changed"),
}

var reasonInText = regexp.MustCompile(`, data ([0-9a-f]+),`)

// bindError converts a bind response to an error, or nil. OpenLDAP accepts a bind whose password must be changed, and reports
// that in a control.
func bindError(controls []ldap.Control, err error) error {
	if policy, ok := ldap.FindControl(controls, ldap.ControlTypeBeheraPasswordPolicy).(*ldap.ControlBeheraPasswordPolicy); ok {
		switch {
		case policy.Error == ldap.BeheraPasswordExpired || policy.Grace >= 0:
			return refusals["532"]
		case policy.Error == ldap.BeheraChangeAfterReset:
			return refusals["773"]
		case policy.Error >= 0:
			return fmt.Errorf("%w: %s", ErrWrongPassword, policy.ErrorString)
		}
	}
	if err == nil {
		return nil
	}
	switch m := reasonInText.FindStringSubmatch(err.Error()); {
	case m != nil && refusals[m[1]] != nil:
		return refusals[m[1]]
	case m != nil && m[1] == "775":
		return fmt.Errorf("%w: the account is locked", ErrWrongPassword)
	}
	return fmt.Errorf("%w: %s", ErrWrongPassword, printable(err.Error(), maxText))
}
