package cluster

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/subtle"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/dgraph-io/badger/v4"
)

// A join token has a limited number of uses in the whole cluster, even during a partition. So only its issuer grants
// them, and only from the disk on which the token was created. A use is durable before it is granted.
//
// A store that was created again, for example from a backup, is another disk and cannot grant uses of earlier tokens.
// A disk that was rolled back looks like the old one, so two rules limit the damage. No use is granted before
// ConfirmTokens, that is until the gateway has caught up with a peer or knows that it has none. And a store that
// receives a write of its own gateway which it does not know changes its disk ID for good. So a token can be used too
// often only if no peer heard since knows of the lost uses.
//
// A use is a field named after the gateway that used the token, so repeating it does not count twice.

const (
	kindToken    = "token"
	fieldMint    = "mint"
	fieldUsed    = "used/" // followed by the node that used it
	fieldRevoked = "revoked"

	// MaxUses is the maximum number of uses of a token.
	MaxUses = 1000
	// expiryLeeway is how long a token is accepted after its expiry, since clocks differ.
	expiryLeeway = time.Minute
	maxNote      = 255 // bytes
)

var metaDisk = []byte("mdisk") // ID of this disk: 16 random bytes, created with the first token

// Reasons why a token cannot be used.
var (
	ErrSpent       = errors.New("token has no uses left")
	ErrRevoked     = errors.New("token was revoked")
	ErrExpired     = errors.New("token has expired")
	ErrNoRights    = errors.New("token was created on another disk of this gateway")
	ErrUnconfirmed = errors.New("this gateway has not caught up with a peer since it started")
	ErrWrongSecret = errors.New("token's secret is wrong")
)

// ElsewhereError says that only the token's issuer can grant a use.
type ElsewhereError struct{ Issuer Node }

func (e *ElsewhereError) Error() string {
	return "token can be used at its issuer " + e.Issuer.String() + " only"
}

// TokenID identifies a token. It is not secret.
type TokenID [16]byte

func (id TokenID) String() string { return hex.EncodeToString(id[:]) }

// Token permits an action a limited number of times.
type Token struct {
	ID      TokenID
	Issuer  Node
	Purpose string // set by the caller; at most 255 bytes
	Note    string // an administrator's text; at most 255 bytes
	Uses    int    // allowed in total
	Spent   int
	UsedBy  []Node // sorted
	Minted  time.Time
	Expires time.Time
	Revoked bool
}

// wireMint is the value of fieldMint in CBOR. It never changes.
type wireMint struct {
	_       struct{} `cbor:",toarray"`
	Issuer  []byte
	Disk    []byte
	Hash    []byte // of the secret, which is not stored
	Uses    uint64
	Minted  int64 // Unix milliseconds
	Expires int64
	Purpose string
	Note    string
}

func tokenRef(id TokenID) ref { return refOf(kindToken, id[:]) }

// MintToken creates a token issued by this gateway. hash is the SHA-256 of its secret, or zero if the use is
// authenticated otherwise. It returns a *LimitError unless uses is 1 to MaxUses.
func (s *Store) MintToken(ctx context.Context, purpose, note string, uses int, expires time.Time, hash [32]byte) (Token, error) {
	if uses < 1 || uses > MaxUses {
		return Token{}, &LimitError{What: "number of uses", Got: uses, Min: 1, Max: MaxUses}
	}
	if err := cmp.Or(checkLength("purpose", len(purpose), maxNote), checkLength("note", len(note), maxNote)); err != nil {
		return Token{}, err
	}
	var id TokenID
	_, _ = rand.Read(id[:]) // never fails, crypto/rand
	s.clock.steady.minted(id)
	w := wireMint{
		Issuer: s.node[:], Hash: hash[:], Uses: uint64(uses), Minted: s.clock.now().UnixMilli(),
		Expires: expires.UnixMilli(), Purpose: purpose, Note: note,
	}
	err := s.update(ctx, func(t *tx) error {
		disk, err := t.disk()
		if err != nil {
			return err
		}
		w.Disk = disk
		value, err := encoder.Marshal(w)
		if err != nil {
			return fmt.Errorf("encode token: %w", err)
		}
		if err := t.write(tokenRef(id), cell{generation: 1}); err != nil {
			return err
		}
		return t.put(tokenRef(id), fieldMint, value)
	})
	if err != nil {
		return Token{}, err
	}
	return s.Token(id)
}

// disk returns the ID of this disk, creating it if there is none.
func (t *tx) disk() ([]byte, error) {
	b, err := t.get(metaDisk)
	if err != nil || len(b) == len(TokenID{}) {
		return b, err
	}
	return t.newDisk(), nil
}

// newDisk changes the ID of this disk, so that existing tokens cannot be used any more.
func (t *tx) newDisk() []byte {
	b := make([]byte, len(TokenID{}))
	_, _ = rand.Read(b) // never fails, crypto/rand
	t.set(metaDisk, b)
	return b
}

// ConfirmTokens allows SpendToken. Call it when this gateway has received everything that one peer knew since the
// store was opened, or is the only member. It does not block.
func (s *Store) ConfirmTokens() { s.confirmed.Store(true) }

// TokensConfirmed reports whether ConfirmTokens was called.
func (s *Store) TokensConfirmed() bool { return s.confirmed.Load() }

// detectRollback looks for writes of this gateway that this disk does not have: it was rolled back, or another copy
// of it ran. Tokens created here cannot be used any more.
func (s *Store) detectRollback(t *tx, rs []placedCell) error {
	for _, r := range rs {
		a := r.cell.stamp.replica
		if a.node() != s.node {
			continue
		}
		h, err := t.head(a)
		if err != nil {
			return err
		}
		e, err := t.entity(r.ref)
		if err != nil {
			return err
		}
		if c := e.get(r.cell.field); r.cell.seq <= h.seq || c != nil && c.compare(&r.cell) == 0 {
			continue
		}
		if b, err := t.get(metaDisk); err != nil || b == nil {
			return err
		}
		t.newDisk()
		s.log.Warn("this gateway's disk was restored from an older state; its join tokens are void", "node", s.node)
		return nil
	}
	return nil
}

// SpendToken grants a node one use of a token, and returns when that is durable. A node that used the token before is
// accepted again without spending another use. Errors: ErrNotFound (wrapped), *ElsewhereError, ErrSpent and the
// others listed there.
func (s *Store) SpendToken(ctx context.Context, id TokenID, hash [32]byte, by Node) (Token, error) {
	now := s.clock.now()
	var tok Token
	err := s.update(ctx, func(t *tx) error {
		e, err := t.entity(tokenRef(id))
		if err != nil {
			return err
		}
		w, ok := decodeToken(e)
		if !ok {
			return fmt.Errorf("token %s: %w", id, ErrNotFound)
		}
		disk, err := t.get(metaDisk)
		if err != nil {
			return err
		}
		if err := s.checkUse(&w, e, disk, hash, by, s.TokenNow(id)); err != nil {
			return err
		}
		field := fieldUsed + by.String()
		if e.get(field) == nil {
			if err := t.put(tokenRef(id), field, []byte(formatTime(now))); err != nil {
				return err
			}
		}
		tok = tokenOf(id, &w, e)
		return nil
	})
	if err != nil {
		return Token{}, err // if ctx ended, the committer may still write to tok
	}
	return tok, nil
}

// checkUse returns why a use is refused, nil if it is granted.
func (s *Store) checkUse(w *wireMint, e *entity, disk []byte, hash [32]byte, by Node, now time.Time) error {
	tok := tokenOf(TokenID{}, w, e)
	switch {
	case tok.Issuer != s.node:
		return &ElsewhereError{tok.Issuer}
	case subtle.ConstantTimeCompare(w.Hash, hash[:]) != 1:
		return ErrWrongSecret
	case tok.Revoked:
		return ErrRevoked
	case now.After(tok.Expires.Add(expiryLeeway)):
		return ErrExpired
	case len(disk) == 0 || string(disk) != string(w.Disk):
		return ErrNoRights
	case !s.confirmed.Load():
		return ErrUnconfirmed
	case tok.Spent >= tok.Uses && e.get(fieldUsed+by.String()) == nil:
		return ErrSpent
	}
	return nil
}

// RevokeToken revokes a token for good, on any gateway. The issuer may still grant uses until it hears of it. It
// returns an error that wraps ErrNotFound.
func (s *Store) RevokeToken(ctx context.Context, id TokenID) error {
	return s.update(ctx, func(t *tx) error { return t.revokeToken(id) })
}

func (t *tx) revokeToken(id TokenID) error {
	e, err := t.entity(tokenRef(id))
	if err != nil {
		return err
	}
	if _, ok := decodeToken(e); !ok {
		return fmt.Errorf("token %s: %w", id, ErrNotFound)
	}
	if e.get(fieldRevoked) != nil {
		return nil
	}
	return t.write(tokenRef(id), cell{field: fieldRevoked, rank: 1})
}

// revoking returns first, followed by steps that revoke those of the tokens that still exist.
func revoking(tokens []TokenID, first step) []step {
	return append([]step{first}, stepsFor(tokens, func(t *tx, id TokenID) error {
		if err := t.revokeToken(id); !errors.Is(err, ErrNotFound) {
			return err
		}
		return nil
	})...)
}

// DropToken deletes a token that was revoked or has expired; others must be revoked first. It returns an error that
// wraps ErrNotFound.
func (s *Store) DropToken(ctx context.Context, id TokenID) error {
	now := s.clock.now()
	return s.update(ctx, func(t *tx) error {
		e, err := t.entity(tokenRef(id))
		if err != nil {
			return err
		}
		w, ok := decodeToken(e)
		if !ok {
			return fmt.Errorf("token %s: %w", id, ErrNotFound)
		}
		if tok := tokenOf(id, &w, e); !tok.Revoked && !now.After(tok.Expires.Add(expiryLeeway)) {
			return fmt.Errorf("token %s is still valid; revoke it first", id)
		}
		return t.write(tokenRef(id), cell{generation: e.generation() + 1})
	})
}

// Token returns a token, or an error that wraps ErrNotFound.
func (s *Store) Token(id TokenID) (tok Token, err error) {
	err = s.view(func(txn *badger.Txn) error {
		e, err := readEntity(snapshot{txn}, tokenRef(id))
		if err != nil {
			return err
		}
		w, ok := decodeToken(e)
		if !ok {
			return fmt.Errorf("token %s: %w", id, ErrNotFound)
		}
		tok = tokenOf(id, &w, e)
		return nil
	})
	return tok, err
}

// Tokens returns all tokens, the oldest first.
func (s *Store) Tokens() (all []Token, err error) {
	err = s.eachEntity(kindToken, func(id []byte, e *entity) error {
		if w, ok := decodeToken(e); ok && len(id) == len(TokenID{}) {
			all = append(all, tokenOf(TokenID(id), &w, e))
		}
		return nil
	})
	slices.SortFunc(all, func(a, b Token) int {
		return cmp.Or(a.Minted.Compare(b.Minted), strings.Compare(a.ID.String(), b.ID.String()))
	})
	return all, err
}

// decodeToken reads a token; ok is false if it is malformed or deleted.
func decodeToken(e *entity) (w wireMint, ok bool) {
	if !e.alive() || decoder.Unmarshal(e.value(fieldMint), &w) != nil {
		return w, false
	}
	return w, len(w.Issuer) == len(Node{}) && len(w.Disk) == len(TokenID{}) && len(w.Hash) == 32 && w.Uses >= 1 && w.Uses <= MaxUses
}

// tokenAction returns the action and the note of a token for the audit log.
func tokenAction(was, is *entity) (action, note string) {
	before, minted := decodeToken(was)
	now, there := decodeToken(is)
	switch {
	case !minted:
		return "add", now.Note
	case !there:
		return "remove", before.Note
	case was.get(fieldRevoked) == nil && is.get(fieldRevoked) != nil:
		return "revoke", now.Note
	}
	return "use", now.Note
}

func tokenOf(id TokenID, w *wireMint, e *entity) Token {
	tok := Token{
		ID: id, Issuer: Node(w.Issuer), Purpose: w.Purpose, Note: w.Note, Uses: int(w.Uses),
		Minted: time.UnixMilli(w.Minted).UTC(), Expires: time.UnixMilli(w.Expires).UTC(), Revoked: e.get(fieldRevoked) != nil,
	}
	for i := range e.cells {
		text, ok := strings.CutPrefix(e.cells[i].field, fieldUsed)
		if n, err := ParseNode(text); ok && err == nil {
			tok.UsedBy = append(tok.UsedBy, n)
		}
	}
	tok.Spent = len(tok.UsedBy)
	return tok
}
