package directory

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/tls"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode"

	ber "github.com/go-asn1-ber/asn1-ber"
	"github.com/go-ldap/ldap/v3"

	"gatemesh/internal/fault"
	"gatemesh/internal/printable"
	"gatemesh/node/api"
	"gatemesh/node/internal/outbound"
)

// LDAP is a client for an LDAP server; its settings must be valid. Each call opens its own connections and takes at
// most five seconds.
type LDAP struct {
	api.LDAP
	Dialer outbound.Dialer
}

const (
	placeholder = "{name}"
	// defaultFilter matches users (not computers) in Active Directory, and entries by uid on other servers. It needs
	// nsUniqueId for 389 Directory Server 2.3.1, whose sample access rules let an ordinary account find no entryUUID.
	defaultFilter = "(|(&(sAMAccountType=805306368)(|(sAMAccountName={name})(userPrincipalName={name})))" +
		"(&(uid={name})(|(nsUniqueId=*)(entryUUID=*))))"
)

// Source returns a hash of the settings that determine people's identities. A login becomes invalid when the hash
// changes.
func (l LDAP) Source() string { return digest(api.ByLDAP, l.URL, l.BaseDN, l.Filter) }

// Login checks a password. Before sending the password to the server, Login calls mayTry with the person's ID. It
// passes the ID and not the name because several spellings of a name match one entry, and the server counts their
// failures together.
//
// The error is [ErrWrongPassword], a [Fault], or an error with the code Forbidden. Forbidden is returned only if the
// password was correct.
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
	own, err := l.bind(ctx, e.DN, password)
	if err != nil {
		return Person{}, err
	}
	p, err := l.person(ctx, c, e)
	if err != nil {
		return Person{}, ldapFault(ctx, err)
	}
	if p.Enabled == No {
		return Person{}, refusals["533"]
	}
	p.Enabled = Yes // the server has accepted the bind
	if p.InGroups == Unreadable {
		if err := l.readOwnGroups(ctx, own, e.DN, &p); err != nil {
			return Person{}, ldapFault(ctx, err)
		}
	}
	switch p.HasRole(l.Groups) {
	case No:
		return Person{}, noRole(p.Name)
	case Unreadable:
		return Person{}, MissingFault(api.ByLDAP, p.Missing)
	}
	return p, nil
}

// readOwnGroups completes the groups of p over a connection that is bound as that person. People may usually read
// their own entry. p.Missing stays, because rechecks depend on the service account.
func (l LDAP) readOwnGroups(ctx context.Context, own *ldap.Conn, dn string, p *Person) error {
	found, err := read(own, dn, personAttributes...)
	if found == nil {
		return err
	}
	self, err := l.person(ctx, own, &entry{found})
	if err == nil && self.InGroups != Unreadable {
		p.InGroups, p.Groups, p.AllGroups = self.InGroups, self.Groups, self.AllGroups
	}
	return err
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
// Without an error, the person's facts may still be Unreadable.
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
	if e == nil || e.enabled(time.Now()) == No {
		return Person{}, ErrGone
	}
	p, err := l.person(ctx, c, e)
	if err != nil {
		return Person{}, ldapFault(ctx, err)
	}
	return p, nil
}

// VerifyRefusal checks that a person's refusal was not caused by wrong settings or by missing permissions of the
// service account. It returns a [Fault] if either may be the cause. It always checks that the filter matches at least
// one person.
//
// The parameter found is true if the refused person exists but has no role. VerifyRefusal then also checks that every
// configured group exists.
func (l LDAP) VerifyRefusal(ctx context.Context, found bool) error {
	const hint = "check the settings and the bind account's read permissions"
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	c, err := l.connect(ctx)
	if err != nil {
		return ldapFault(ctx, err)
	}
	anybody := l.filter("*")
	if e, err := l.find(c, anybody); err != nil && !errors.Is(err, errSeveral) {
		return ldapFault(ctx, err)
	} else if err == nil && e == nil {
		return &Fault{
			ldapServer + " returns no user entries",
			"no entry below the base DN matches " + printable.Line(anybody, maxText), hint,
		}
	}
	for group := range l.Groups {
		if !found || group == api.EveryGroup {
			continue
		}
		if e, err := read(c, group, "1.1"); err != nil { // no attributes
			return ldapFault(ctx, err)
		} else if e == nil {
			return &Fault{
				ldapServer + " does not have one of the configured groups", printable.Line(group, maxText), hint,
			}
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

// dummyBind refuses a login with ErrWrongPassword and the given reason. It first binds with a random DN, so that the
// refusal takes about as long as one for a wrong password.
func (l LDAP) dummyBind(ctx context.Context, why string) error {
	_, err := l.bind(ctx, "cn="+rand.Text()+","+l.BaseDN, rand.Text())
	if f, ok := errors.AsType[*Fault](err); ok {
		return f
	}
	return fmt.Errorf("%w: %s", ErrWrongPassword, why)
}

// bind checks a password, and returns a connection that is bound with it. It uses a separate connection, because after
// a failed bind the identity of a connection depends on the server implementation.
func (l LDAP) bind(ctx context.Context, dn, password string) (*ldap.Conn, error) {
	c, err := l.dial(ctx)
	if err != nil {
		return nil, ldapFault(ctx, err)
	}
	answer, err := c.SimpleBind(ldap.NewSimpleBindRequest(dn, password,
		[]ldap.Control{ldap.NewControlBeheraPasswordPolicy()}))
	if answer == nil || ldap.IsErrorAnyOf(err, ldap.ErrorNetwork, ldap.LDAPResultBusy, ldap.LDAPResultUnavailable) {
		return nil, ldapFault(ctx, err)
	}
	return c, bindError(answer.Controls, err)
}

// refusals maps Active Directory error codes to errors. It holds only the codes that the server returns after a correct
// password. The server returns code 775 (account locked) to anybody, so that code is treated as ErrWrongPassword.
var refusals = map[string]*fault.Error{
	"530": fault.Errorf(fault.Forbidden, "ask your account's administrator",
		"your account may not log in at this time"),
	"531": fault.Errorf(fault.Forbidden, "ask your account's administrator",
		"your account may log in at certain computers only"),
	"532": fault.Errorf(fault.Forbidden, "change it, then log in again", "your password has expired"),
	"533": fault.Errorf(fault.Forbidden, "ask your account's administrator", "your account is disabled"),
	"701": fault.Errorf(fault.Forbidden, "ask your account's administrator", "your account has expired"),
	"773": fault.Errorf(fault.Forbidden, "change it, then log in again", "your password must be changed"),
}

var reasonInText = regexp.MustCompile(`, data ([0-9a-f]+),`)

// bindError converts a bind response to an error, or nil. OpenLDAP accepts a bind whose password must be changed, and
// reports that in a control.
func bindError(controls []ldap.Control, err error) error {
	policy, ok := ldap.FindControl(controls, ldap.ControlTypeBeheraPasswordPolicy).(*ldap.ControlBeheraPasswordPolicy)
	if ok {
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
	return fmt.Errorf("%w: %s", ErrWrongPassword, printable.Line(err.Error(), maxText))
}

const ldapServer = "the LDAP server"

// dial returns a TLS connection. It is closed when ctx is done, which also aborts pending requests.
func (l LDAP) dial(ctx context.Context) (*ldap.Conn, error) {
	u, err := url.Parse(l.URL)
	if err != nil {
		return nil, err
	}
	port := "636"
	if u.Scheme == "ldap" {
		port = "389"
	}
	raw, err := l.Dialer.DialContext(ctx, "tcp", net.JoinHostPort(u.Hostname(), cmp.Or(u.Port(), port)))
	if err != nil {
		return nil, err
	}
	context.AfterFunc(ctx, func() { raw.Close() })
	limited := outbound.LimitConn(raw, maxAnswer)
	if u.Scheme == "ldap" {
		if err := startTLS(limited); err != nil {
			return nil, err
		}
	}
	config := trust(l.CA)
	config.ServerName = u.Hostname()
	secure := tls.Client(limited, config)
	if err := secure.Handshake(); err != nil {
		return nil, err
	}
	c := ldap.NewConn(secure, true)
	c.Start()
	return c, nil
}

// The answers of RFC 4511 have at most six levels. The parser takes its limit only from this variable.
func init() { ber.MaxNestingDepth = 16 }

// startTLSRequest is message 1 with the extended request of RFC 4511, section 4.14.1.
const startTLSRequest = "\x30\x1d\x02\x01\x01\x77\x18\x80\x161.3.6.1.4.1.1466.20037"

// startTLS sends the StartTLS request. It does not use go-ldap's StartTLS method, which would also run the handshake
// and turn certificate errors into plain text.
func startTLS(c io.ReadWriter) error {
	if _, err := io.WriteString(c, startTLSRequest); err != nil {
		return err
	}
	answer, err := ber.ReadPacket(io.LimitReader(c, 4<<10))
	if err != nil {
		return err
	}
	if err := ldap.GetLDAPError(answer); err != nil {
		return &Fault{
			ldapServer + " offers no encryption", printable.Line(err.Error(), maxText),
			"install a certificate on the server, or use ldaps://; no password is sent without TLS",
		}
	}
	return nil
}

// connect returns a connection that is bound as the service account.
func (l LDAP) connect(ctx context.Context) (*ldap.Conn, error) {
	c, err := l.dial(ctx)
	if err != nil {
		return nil, err
	}
	err = c.Bind(l.BindDN, l.BindPassword)
	if ldap.IsErrorAnyOf(err, ldap.LDAPResultInvalidCredentials, ldap.LDAPResultInvalidDNSyntax) {
		err = &Fault{
			ldapServer + " refuses the gateway's own account", printable.Line(err.Error(), maxText),
			"check bind DN and bind password, and that the account is enabled",
		}
	}
	return c, err
}

// ldapFault converts err to a Fault. If ctx is done, it reports ctx's error instead, because err then only says that
// the connection was closed.
func ldapFault(ctx context.Context, err error) *Fault {
	if ctx.Err() != nil {
		err = ctx.Err()
	}
	return explain(ldapServer, err)
}

// errSeveral means that more than one entry matches.
var errSeveral = errors.New("several entries match")

// searchOne returns the single matching entry, or nil if none matches. The size limit is enforced in the client, as
// Samba ignores it.
func searchOne(c *ldap.Conn, base string, scope int, filter string, attributes ...string) (*ldap.Entry, error) {
	found, err := c.Search(&ldap.SearchRequest{
		BaseDN:           base,
		Scope:            scope,
		Filter:           filter,
		Attributes:       attributes,
		SizeLimit:        1,
		EnforceSizeLimit: true, // Samba 4.17.12 ignores the limit, sends all entries and reports success
	})
	switch {
	case exceedsSizeLimit(err):
		return nil, errSeveral
	case err != nil || len(found.Entries) == 0:
		return nil, err
	}
	return found.Entries[0], nil
}

// exceedsSizeLimit reports whether the server or go-ldap has stopped a search at its size limit.
func exceedsSizeLimit(err error) bool {
	return errors.Is(err, ldap.ErrSizeLimitExceeded) || ldap.IsErrorWithCode(err, ldap.LDAPResultSizeLimitExceeded)
}

// read returns the entry with the given DN, or nil if this server has none.
func read(c *ldap.Conn, dn string, attributes ...string) (*ldap.Entry, error) {
	e, err := searchOne(c, dn, ldap.ScopeBaseObject, "(objectClass=*)", attributes...)
	if ldap.IsErrorAnyOf(err, ldap.LDAPResultNoSuchObject, ldap.LDAPResultReferral, ldap.LDAPResultInvalidDNSyntax) {
		return nil, nil
	}
	return e, err
}

// entry is the LDAP entry of a person.
type entry struct{ *ldap.Entry }

// personAttributes are the attributes requested in a search for a person.
var personAttributes = []string{
	"objectGUID", "nsUniqueId", "entryUUID", "sAMAccountName", "userPrincipalName", "uid", "cn", "memberOf",
	"userAccountControl", "accountExpires", "pwdAccountLockedTime", "pwdEndTime", "nsAccountLock",
}

var errNoHandle = &Fault{
	ldapServer + " provides no unique ID for people", "an entry has none of objectGUID, entryUUID and nsUniqueId",
	"let the bind account read one of these attributes",
}

// find returns the single person that matches filter, or nil if none does.
func (l LDAP) find(c *ldap.Conn, filter string) (*entry, error) {
	found, err := searchOne(c, l.BaseDN, ldap.ScopeWholeSubtree, filter, personAttributes...)
	if found == nil {
		return nil, err
	}
	e := &entry{found}
	if h := e.handle(); h == "" || len(h) > maxName {
		return nil, errNoHandle
	}
	return e, nil
}

func (e *entry) get(attribute string) string { return e.GetEqualFoldAttributeValue(attribute) }

// Prefixes of Person.Handle for Active Directory and 389 Directory Server.
const guidPrefix, nsPrefix = "guid:", "ns:"

// handle returns the entry's stable ID. It prefers nsUniqueId to entryUUID, because 389 Directory Server may add
// entryUUID later or hide it from readers.
func (e *entry) handle() string {
	if guid := e.GetEqualFoldRawAttributeValue("objectGUID"); len(guid) > 0 {
		return guidPrefix + hex.EncodeToString(guid)
	}
	if id := e.get("nsUniqueId"); id != "" {
		return nsPrefix + id
	}
	return e.get("entryUUID")
}

func handleFilter(handle string) string {
	if digits, ok := strings.CutPrefix(handle, guidPrefix); ok {
		guid, _ := hex.DecodeString(digits) // a malformed GUID matches nobody
		return "(objectGUID=" + ldap.EscapeFilter(string(guid)) + ")"
	}
	if id, ok := strings.CutPrefix(handle, nsPrefix); ok {
		return "(nsUniqueId=" + ldap.EscapeFilter(id) + ")"
	}
	return "(entryUUID=" + ldap.EscapeFilter(handle) + ")"
}

func (e *entry) id() string { return digest(api.ByLDAP, e.handle()) }

// inActiveDirectory reports whether the entry comes from Active Directory.
func (e *entry) inActiveDirectory() bool { return strings.HasPrefix(e.handle(), guidPrefix) }

// missingState returns the attributes that decide whether the account is enabled, and that the server has left out.
// Every account in Active Directory has both of its attributes. Other servers store theirs only for a disabled account.
func (e *entry) missingState() []string {
	if !e.inActiveDirectory() {
		return nil
	}
	return slices.DeleteFunc([]string{"accountExpires", "userAccountControl"}, func(a string) bool { return e.get(a) != "" })
}

// enabled reports whether the account is neither disabled nor expired. A lockout after wrong passwords does not count,
// since anybody can cause one.
func (e *entry) enabled(now time.Time) Fact {
	const (
		accountDisable = 2 // bit of userAccountControl
		// seconds from 1601 to 1970; accountExpires counts 100 ns since 1601, and 0 means never
		unixEpoch = 11644473600
	)
	flags, _ := strconv.ParseInt(e.get("userAccountControl"), 10, 64)
	expires, _ := strconv.ParseInt(e.get("accountExpires"), 10, 64)
	end, err := time.Parse("20060102150405Z0700", e.get("pwdEndTime"))
	switch {
	case flags&accountDisable != 0, expires > 0 && expires/1e7-unixEpoch <= now.Unix(): // Active Directory
		return No
	case e.get("pwdAccountLockedTime") == "000001010000Z", err == nil && !end.After(now): // OpenLDAP
		return No
	case strings.EqualFold(e.get("nsAccountLock"), "true"): // 389 Directory Server, FreeIPA
		return No
	case len(e.missingState()) > 0:
		return Unreadable
	}
	return Yes
}

// person converts an entry to a Person.
func (l LDAP) person(ctx context.Context, c *ldap.Conn, e *entry) (Person, error) {
	p := Person{
		ID:     e.id(),
		Name:   firstName(e.get("sAMAccountName"), e.get("uid"), e.get("cn"), e.DN),
		Handle: e.handle(),
	}
	if err := l.readGroups(ctx, c, e, &p); err != nil {
		return Person{}, err
	}
	p.Enabled = e.enabled(time.Now())
	p.lacks(e.missingState()...)
	return p, nil
}

func sameDN(a, b string) bool {
	x, errA := ldap.ParseDN(a)
	y, errB := ldap.ParseDN(b)
	return errA == nil && errB == nil && x.EqualFold(y)
}

// Test checks the settings step by step. If name is not empty, it also looks up that person.
func (l LDAP) Test(ctx context.Context, name string) []api.Check {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	c, err := l.connect(ctx)
	if err != nil {
		return []api.Check{ldapFault(ctx, err).Check("ldap")}
	}
	checks := []api.Check{passed("ldap", "%s has a trusted certificate and accepts %s", l.URL, l.BindDN)}
	exists := func(check, dn, hint string) {
		switch e, err := read(c, dn, "1.1"); { // no attributes
		case err != nil:
			checks = append(checks, ldapFault(ctx, err).Check(check))
		case e == nil:
			checks = append(checks, api.Check{
				Name:   check,
				Result: api.Fail,
				Text:   "the server has no " + dn,
				Hint:   hint,
			})
		default:
			checks = append(checks, passed(check, "%s exists", dn))
		}
	}
	exists("ldap base", l.BaseDN, "check the base DN, and that the bind account may read it")
	for _, group := range slices.Sorted(maps.Keys(l.Groups)) {
		if group != api.EveryGroup {
			exists("ldap group", group, "check the group's DN, and that the bind account may read it")
		}
	}
	checks = append(checks, l.testPeople(ctx, c))
	if name != "" {
		checks = append(checks, l.testPerson(ctx, c, name))
	}
	return checks
}

// testPeople checks that somebody could log in and be rechecked: the filter matches an entry, and the bind account can
// read its ID, its state and its groups.
func (l LDAP) testPeople(ctx context.Context, c *ldap.Conn) api.Check {
	const check = "ldap people"
	e, err := l.anybody(ctx, l.filter("*"))
	switch {
	case err != nil:
		return ldapFault(ctx, err).Check(check)
	case e == nil:
		return api.Check{
			Name:   check,
			Result: api.Fail,
			Text:   "the filter finds no person below the base DN, so nobody can log in",
			Hint:   "check the filter, and that the bind account may read uid and one of entryUUID and nsUniqueId",
		}
	case e.handle() == "":
		return errNoHandle.Check(check)
	case e.inActiveDirectory():
		return l.testPermissions(ctx, c, e)
	case l.Groups[api.EveryGroup] != "":
		return passed(check, "the filter finds people, such as %s", printable.Line(e.DN, maxText))
	}
	var groups strings.Builder
	for _, group := range slices.Sorted(maps.Keys(l.Groups)) {
		groups.WriteString("(memberOf=" + ldap.EscapeFilter(group) + ")")
	}
	if e, err = l.anybody(ctx, "(&"+l.filter("*")+"(|"+groups.String()+"))"); err != nil {
		return ldapFault(ctx, err).Check(check)
	} else if e == nil || e.get("memberOf") == "" {
		return api.Check{
			Name:   check,
			Result: api.Fail,
			Text:   "no person's memberOf attribute lists a group that has a role, so nobody can log in",
			Hint:   "add a member to such a group; OpenLDAP needs the memberof overlay, and 389 Directory Server needs the MemberOf plugin",
		}
	}
	return passed(check, "at least one person has a role, such as %s", printable.Line(e.DN, maxText))
}

// testPermissions checks that the bind account can read all facts of a person in Active Directory. Permissions are
// often granted only for a part of the tree, so it takes the entry e only if nobody's state is readable.
func (l LDAP) testPermissions(ctx context.Context, c *ldap.Conn, e *entry) api.Check {
	const check = "ldap people"
	readable, err := l.anybody(ctx, "(&"+l.filter("*")+"(userAccountControl=*)(accountExpires=*))")
	if err != nil {
		return ldapFault(ctx, err).Check(check)
	}
	e = cmp.Or(readable, e)
	p, err := l.person(ctx, c, e)
	if err != nil {
		return ldapFault(ctx, err).Check(check)
	}
	if len(p.Missing) > 0 {
		return MissingFault(api.ByLDAP, p.Missing).Check(check)
	}
	return passed(check, "the filter finds people, such as %s", printable.Line(e.DN, maxText))
}

// isBindAccount reports whether e is the service account. Active Directory also accepts NAME@DOMAIN and DOMAIN\NAME in
// place of a DN.
func (l LDAP) isBindAccount(e *entry) bool {
	if isDN(l.BindDN) {
		return sameDN(e.DN, l.BindDN)
	}
	name, _, _ := strings.Cut(l.BindDN, "@")
	if _, short, ok := strings.Cut(name, `\`); ok {
		name = short
	}
	return strings.EqualFold(e.get("userPrincipalName"), l.BindDN) || strings.EqualFold(e.get("sAMAccountName"), name)
}

// anybody returns a matching entry, or nil. It skips the bind account, which may have permission to read only its own
// entry. It uses a separate connection, because Samba ignores the size limit and goes on sending.
func (l LDAP) anybody(ctx context.Context, filter string) (*entry, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	c, err := l.connect(ctx)
	if err != nil {
		return nil, err
	}
	found, err := c.Search(&ldap.SearchRequest{
		BaseDN:           l.BaseDN,
		Scope:            ldap.ScopeWholeSubtree,
		Filter:           filter,
		Attributes:       personAttributes,
		SizeLimit:        2,
		EnforceSizeLimit: true,
	})
	if err != nil && !exceedsSizeLimit(err) {
		return nil, err
	}
	for _, match := range found.Entries {
		if e := (&entry{match}); !l.isBindAccount(e) {
			return e, nil
		}
	}
	return nil, nil
}

func (l LDAP) testPerson(ctx context.Context, c *ldap.Conn, name string) api.Check {
	const check = "ldap person"
	say := func(result, hint, format string, args ...any) api.Check {
		return api.Check{
			Name:   check,
			Result: result,
			Text:   printable.Line(fmt.Sprintf(format, args...), 4*maxText),
			Hint:   hint,
		}
	}
	e, err := l.find(c, l.byName(name))
	switch {
	case errors.Is(err, errSeveral):
		return say(api.Fail, "narrow the filter or the base DN", "several entries match %q, so none of them can log in",
			name)
	case err != nil:
		return ldapFault(ctx, err).Check(check)
	case e == nil:
		return say(api.Fail, "check the name, the filter and the base DN", "no entry matches %q", name)
	case e.enabled(time.Now()) == No:
		return say(api.Warn, "", "%s is disabled or has expired", e.DN)
	}
	p, err := l.person(ctx, c, e)
	if err != nil {
		return ldapFault(ctx, err).Check(check)
	}
	if len(p.Missing) > 0 {
		missing := MissingFault(api.ByLDAP, p.Missing)
		return say(api.Fail, missing.Hint, "%s of %s", missing.Detail, e.DN)
	}
	role := Role(l.Groups, p.Groups)
	if role == "" {
		return say(api.Warn, "give a role to one of the person's groups; OpenLDAP needs the memberof overlay",
			"%s has no role; memberOf: %s",
			e.DN, cmp.Or(strings.Join(e.GetEqualFoldAttributeValues("memberOf"), "; "), "none"))
	}
	return say(api.OK, "", "%s has the role %s, through the group %s",
		e.DN, role, cmp.Or(strings.Join(p.Groups, "; "), api.EveryGroup))
}
