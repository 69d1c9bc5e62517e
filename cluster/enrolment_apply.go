package cluster

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"
)

// EnrolKeyEdits are the changes of enrol keys in a [Change].
type EnrolKeyEdits struct {
	Revoke []GrantID
	Add    []Grant
	Change []Grant // existing keys; only Expires and Enrol are written
}

// RevokedKeyError says that an enrol key cannot be added, because a key with the same secret was revoked or deleted.
type RevokedKeyError struct{ Name string }

func (e *RevokedKeyError) Error() string {
	return fmt.Sprintf("the secret of enrol key %q belongs to a key that was revoked or has expired", e.Name)
}

// Refusal implements [Refusal].
func (e *RevokedKeyError) Refusal() (code, hint string) {
	return "invalid", "give the key a new secret, or remove it from the file"
}

// TryEnrolKeys returns the error with which Apply would refuse edits now: a *NameError, a *RevokedKeyError or ErrNotFound
// (wrapped). It writes nothing.
func (s *Store) TryEnrolKeys(edits EnrolKeyEdits) error { return s.dryRun(edits.steps()...) }

func (e EnrolKeyEdits) steps() []step {
	revoke := func(t *tx, id GrantID) error { return t.Delete(grantRef(GrantEnrolKey, id)) }
	return slices.Concat(stepsFor(e.Revoke, revoke), stepsFor(e.Add, (*tx).addEnrolKey), stepsFor(e.Change, (*tx).changeEnrolKey))
}

// addEnrolKey adds a key whose secret the caller has chosen, and may therefore have used before.
func (t *tx) addEnrolKey(g Grant) error {
	e, err := t.Entity(grantRef(GrantEnrolKey, g.ID))
	if err := cmp.Or(err, checkName(g.Name)); err != nil {
		return err
	}
	if e.Generation() > 0 && !e.Alive() {
		return &RevokedKeyError{g.Name}
	}
	return t.addGrant(g)
}

// changeEnrolKey replaces the expiry and the terms of a key. The key keeps its creator and its count of uses. It also keeps the
// mark of the renewals under which it was made, so a key that predates an eviction stays void.
func (t *tx) changeEnrolKey(g Grant) error {
	r := grantRef(GrantEnrolKey, g.ID)
	e, err := t.Entity(r)
	if err != nil {
		return err
	}
	w, ok := decodeTerms(g.ID[:], e)
	if !ok {
		return fmt.Errorf("enrol key %q: %w", g.Name, ErrNotFound)
	}
	is := wireTerms{Expires: g.Expires.UnixMilli(), Enrol: g.Enrol}
	for _, c := range changeableTerms {
		if value := c.get(&is); err == nil && value != c.get(&w) {
			err = t.Put(r, c.name, []byte(value))
		}
	}
	return cmp.Or(err, t.putApproval(r, g.Enrol))
}

// fieldApproval is a set of restrictions of an enrol key. Unless the set is empty, each device waits for approval.
const fieldApproval = "approval"

func (t *tx) putApproval(r ref, terms EnrolTerms) error {
	return t.PutElements(r, fieldApproval, strings.Fields(flagText(terms.Approve))...)
}

// changeableTerms are the fields of an enrol key that override a part of fieldTerms once it has been changed. Each has its own cell,
// so that concurrent changes of different terms all stay.
var changeableTerms = []column[wireTerms]{
	columnOf("expires", termFlags, asMilliseconds, func(w *wireTerms) *int64 { return &w.Expires }),
	columnOf("uses", termFlags, asInt, func(w *wireTerms) *int { return &w.Enrol.Uses }),
	columnOf("tags", termFlags, asText, func(w *wireTerms) *string { return (*string)(&w.Enrol.Tags) }),
	columnOf("ephemeral", termFlags, asFlag, func(w *wireTerms) *bool { return &w.Enrol.Ephemeral }),
}

const termFlags = public | conflicts | revokes

var asMilliseconds = codec[int64]{
	func(ms int64) string { return time.UnixMilli(ms).UTC().Format(time.RFC3339Nano) },
	func(s string) int64 { t, _ := time.Parse(time.RFC3339Nano, s); return t.UnixMilli() },
}

// termFields declares the fields that applyChanges reads.
func termFields() []field {
	all := []field{{name: fieldApproval, flags: public | restricts}}
	for _, c := range changeableTerms {
		all = append(all, c.field)
	}
	return all
}

// applyChanges completes the terms of a grant with the fields that are stored separately.
func (w *wireTerms) applyChanges(e *entity) {
	w.Enrol.Approve = e.Elements(fieldApproval) != nil
	for _, c := range changeableTerms {
		if stored := e.Get(c.name); stored != nil {
			c.set(w, string(stored.Value))
		}
	}
}

// EnrolKeyChanges returns the differences between the expiries and the terms of two enrol keys.
func EnrolKeyChanges(was, is Grant) []FieldChange {
	all := []FieldChange{
		{"expires", was.Expires.UTC().Format(time.RFC3339), is.Expires.UTC().Format(time.RFC3339)},
		{"uses", strconv.Itoa(was.Enrol.Uses), strconv.Itoa(is.Enrol.Uses)},
		{"tags", string(was.Enrol.Tags), string(is.Enrol.Tags)},
		{"approve", strconv.FormatBool(was.Enrol.Approve), strconv.FormatBool(is.Enrol.Approve)},
		{"ephemeral", strconv.FormatBool(was.Enrol.Ephemeral), strconv.FormatBool(is.Enrol.Ephemeral)},
	}
	return slices.DeleteFunc(all, func(c FieldChange) bool { return c.Before == c.After })
}

// changedTerms returns EnrolKeyChanges for two stored forms.
func changedTerms(was, is wireTerms) []FieldChange {
	grant := func(w wireTerms) Grant { return Grant{Expires: time.UnixMilli(w.Expires), Enrol: w.Enrol} }
	return EnrolKeyChanges(grant(was), grant(is))
}
