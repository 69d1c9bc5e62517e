package cluster

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"slices"
	"time"

	"github.com/dgraph-io/badger/v4"
)

// A grant lets the holder of a secret in. It is stored under the hash of the secret, and revoked by deleting it.

// GrantKind is the kind of a [Grant], and of its entity.
type GrantKind string

// Kinds of grants.
const (
	GrantLogin      GrantKind = "login"
	GrantAPIToken   GrantKind = "api-token"
	GrantInvitation GrantKind = "invitation"
	GrantEnrolKey   GrantKind = "enrol-key"
)

var grantKinds = []GrantKind{GrantLogin, GrantAPIToken, GrantInvitation, GrantEnrolKey}

// Fields of a grant, besides fieldName, fieldRole and fieldSecret.
const (
	fieldTerms   = "terms" // wireTerms
	fieldSeal    = "seal"
	fieldSpentBy = "spent-by"
	fieldAdded   = "added"
)

// GrantID identifies a grant. It is not secret.
type GrantID [16]byte

// GrantIDOf returns the ID of a secret's grant: the beginning of its SHA-256.
func GrantIDOf(secret string) GrantID {
	sum := sha256.Sum256([]byte(secret))
	return GrantID(sum[:16])
}

// ParseGrantID reads what String wrote. ok is false for any other text.
func ParseGrantID(s string) (id GrantID, ok bool) {
	n, err := ParseNode(s)
	return GrantID(n), err == nil
}

func (id GrantID) String() string { return hex.EncodeToString(id[:]) }

// Grant is a login, an API token, an invitation or an enrol key.
type Grant struct {
	Kind             GrantKind
	ID               GrantID
	Name             string            // of the person, the token, or the invited device
	Method           string            // by which a person has logged in
	Person           string            // what identifies the person for that method, for good; in other grants, the PersonID of the maker
	From             string            // the address of a login; who has made another grant
	Details          map[string]string // of an invited device
	Created, Expires time.Time         // to the millisecond
	Enrol            EnrolTerms        // of an enrol key
	Used             int               // how many devices have enrolled with it, as far as this gateway knows
	GrantState

	// Void says that an evicted gateway has written it, or that it is from before an eviction: that gateway may have seen
	// the secret in a request, or have had another gateway make the grant. An enrol key is also void once its
	// WireGuard key is retired.
	Void bool
}

// GrantState is what may change in a grant.
type GrantState struct {
	Role    string
	Seal    string // User.Seal, in the login of a user
	Secret  []byte // with which a directory is asked about the person again
	SpentBy string // ID of the login for which an invitation was spent; of two at the same time, one stays
	Added   string // key of the device that was added with an invitation
}

func (g GrantState) fields() map[string][]byte {
	return map[string][]byte{
		fieldRole: []byte(g.Role), fieldSeal: []byte(g.Seal), fieldSecret: g.Secret,
		fieldSpentBy: []byte(g.SpentBy), fieldAdded: []byte(g.Added),
	}
}

// wireTerms is the value of fieldTerms in CBOR. It never changes.
type wireTerms struct {
	Created   int64             `cbor:"1,keyasint"` // Unix milliseconds
	Expires   int64             `cbor:"2,keyasint"`
	Method    string            `cbor:"3,keyasint,omitempty"`
	Person    []byte            `cbor:"4,keyasint,omitempty"`
	From      string            `cbor:"5,keyasint,omitempty"`
	Details   map[string]string `cbor:"6,keyasint,omitempty"`
	Evictions []byte            `cbor:"7,keyasint,omitempty"` // hash of those that were known
	Enrol     EnrolTerms        `cbor:"8,keyasint,omitzero"`
}

func grantRef(kind GrantKind, id GrantID) ref { return refOf(string(kind), id[:]) }

func (r ref) isGrant() bool { return slices.Contains(grantKinds, GrantKind(r.kind())) }

// AddGrant stores a grant. It returns a *NameError, except for a login, whose name may come from a directory.
func (s *Store) AddGrant(ctx context.Context, g Grant) error {
	if err := checkName(g.Name); err != nil && g.Kind != GrantLogin {
		return err
	}
	return s.update(ctx, func(t *tx) error {
		v, err := readEvictionEffects(t)
		if err != nil {
			return err
		}
		fields := g.fields()
		fields[fieldName] = []byte(brief(g.Name))
		fields[fieldTerms], err = encoder.Marshal(wireTerms{
			g.Created.UnixMilli(), g.Expires.UnixMilli(), g.Method, []byte(g.Person), brief(g.From), g.Details, v.hash(), g.Enrol,
		})
		if err != nil {
			return fmt.Errorf("encode %s: %w", g.Kind, err)
		}
		r := grantRef(g.Kind, g.ID)
		if err := t.write(r, cell{generation: 1}); err != nil {
			return err
		}
		return t.putChanged(r, fields)
	})
}

// ChangeGrant stores what change makes of a grant's state, unless it returns an error. change runs in the committer,
// possibly twice. For a grant that is gone the error wraps ErrNotFound.
func (s *Store) ChangeGrant(ctx context.Context, kind GrantKind, id GrantID, change func(*GrantState) error) error {
	return s.update(ctx, func(t *tx) error {
		e, err := t.entity(grantRef(kind, id))
		if err != nil {
			return err
		}
		if !e.alive() {
			return fmt.Errorf("%s %s: %w", kind, id, ErrNotFound)
		}
		state := grantStateOf(e)
		if err := change(&state); err != nil {
			return err
		}
		return t.putChanged(grantRef(kind, id), state.fields())
	})
}

// RevokeGrants deletes those of the grants that exist.
func (s *Store) RevokeGrants(ctx context.Context, kind GrantKind, ids ...GrantID) error {
	return s.update(ctx, func(t *tx) error { return t.deleteGrants(kind, ids) })
}

func (t *tx) deleteGrants(kind GrantKind, ids []GrantID) error {
	for _, id := range ids {
		e, err := t.entity(grantRef(kind, id))
		if err == nil && e.alive() {
			err = t.write(grantRef(kind, id), cell{generation: e.generation() + 1})
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// PurgeGrants deletes grants that expired before a time, without audit records. It leaves those of other members to
// them, so that each is deleted once, and by the clock that has set its expiry.
func (s *Store) PurgeGrants(ctx context.Context, kind GrantKind, before time.Time) error {
	var ids []GrantID
	err := s.viewMembership(func(txn *badger.Txn, v *evictionEffects) error {
		return eachOf(txn, string(kind), func(id []byte, e *entity) error {
			w, ok := decodeTerms(id, e)
			if !ok || w.Expires >= before.UnixMilli() {
				return nil
			}
			by := e.get(fieldTerms).stamp.replica.node()
			gone, err := v.departed(snapshot{txn}, by)
			if gone || by == s.node {
				ids = append(ids, GrantID(id))
			}
			return err
		})
	})
	for some := range slices.Chunk(ids, purgeBatch) {
		if err == nil {
			err = s.submit(ctx, newRequest(s.unlessReadOnly(func(t *tx) error { return t.deleteGrants(kind, some) })))
		}
	}
	return err
}

// Grant returns a grant, even an expired one, or an error that wraps ErrNotFound. Without evictions it is two point reads.
func (s *Store) Grant(kind GrantKind, id GrantID) (g Grant, err error) {
	err = s.viewMembership(func(txn *badger.Txn, v *evictionEffects) error {
		e, err := readEntity(snapshot{txn}, grantRef(kind, id))
		if err != nil {
			return err
		}
		w, ok := decodeTerms(id[:], e)
		if !ok {
			return fmt.Errorf("%s %s: %w", kind, id, ErrNotFound)
		}
		g, err = v.grantOf(snapshot{txn}, kind, id, &w, e)
		return err
	})
	return g, err
}

// Grants returns all grants of a kind, the oldest first.
func (s *Store) Grants(kind GrantKind) (all []Grant, err error) {
	err = s.viewMembership(func(txn *badger.Txn, v *evictionEffects) error {
		return eachOf(txn, string(kind), func(id []byte, e *entity) error {
			w, ok := decodeTerms(id, e)
			if !ok {
				return nil
			}
			g, err := v.grantOf(snapshot{txn}, kind, GrantID(id), &w, e)
			all = append(all, g)
			return err
		})
	})
	slices.SortFunc(all, func(a, b Grant) int { return cmp.Or(a.Created.Compare(b.Created), bytes.Compare(a.ID[:], b.ID[:])) })
	return all, err
}

// decodeTerms reads the terms of a grant; ok is false if it is malformed or deleted.
func decodeTerms(id []byte, e *entity) (w wireTerms, ok bool) {
	ok = len(id) == len(GrantID{}) && e.alive() && decoder.Unmarshal(e.value(fieldTerms), &w) == nil
	return w, ok
}

func grantStateOf(e *entity) GrantState {
	return GrantState{
		Role: string(e.value(fieldRole)), Seal: string(e.value(fieldSeal)), Secret: slices.Clone(e.value(fieldSecret)),
		SpentBy: string(e.value(fieldSpentBy)), Added: string(e.value(fieldAdded)),
	}
}

func (v *evictionEffects) grantOf(s source, kind GrantKind, id GrantID, w *wireTerms, e *entity) (Grant, error) {
	g := Grant{
		Kind: kind, ID: id, Name: string(e.value(fieldName)), Method: w.Method, Person: string(w.Person), From: w.From,
		Details: w.Details, Created: time.UnixMilli(w.Created).UTC(), Expires: time.UnixMilli(w.Expires).UTC(),
		GrantState: grantStateOf(e), Void: !bytes.Equal(w.Evictions, v.hash()), Enrol: w.Enrol, Used: usesOf(e),
	}
	for i := range e.cells {
		_, evicted := v.evicted[e.cells[i].stamp.replica.node()]
		ignored, err := v.ignored(s, &e.cells[i])
		if err != nil {
			return g, err
		}
		g.Void = g.Void || evicted || ignored
	}
	if kind != GrantEnrolKey || g.Void {
		return g, nil
	}
	var err error
	g.Void, err = v.enrolKeyEnded(s, &g)
	return g, err
}

// revives reports whether a cell of a backup could bring back a grant that was revoked after the backup was made.
func (c placedCell) revives() bool { return c.ref.isGrant() && c.cell.generation%2 == 1 }

// grantAction returns the action and the changes of a grant for the audit log; no action: nothing to log.
func grantAction(r ref, was, is *entity) (action string, changes []FieldChange) {
	if before, after := string(was.value(fieldRole)), string(is.value(fieldRole)); before != after {
		changes = append(changes, FieldChange{fieldRole, before, after})
	}
	login := GrantKind(r.kind()) == GrantLogin
	w, alive := decodeTerms(r.id(), is)
	switch {
	case !alive && login:
		return "log out", nil
	case !alive:
		return "revoke", nil
	case !was.alive():
		changes = append(changes, FieldChange{"expires", "", time.UnixMilli(w.Expires).UTC().Format(time.RFC3339)})
		if login {
			return "log in", changes
		}
		return "add", changes
	case was.get(fieldSpentBy) == nil && is.get(fieldSpentBy) != nil:
		return "use", nil
	case len(changes) > 0:
		return "change", changes
	}
	return "", nil
}
