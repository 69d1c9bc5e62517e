package mesh_test

import (
	"context"
	"crypto/ed25519"
	"crypto/sha256"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/mesh"
	"gatemesh/mesh/meshtest"
)

// tokenSecret derives the secret of a token from a cluster key.
func tokenSecret(key byte, id []byte) [32]byte {
	return sha256.Sum256(append([]byte{key}, id...))
}

// A newcomer joins only with a secret that the member has for that kind and ID of credential. With a fingerprint, it
// shows its credential to no other member.
func TestCredentials(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		var came mesh.Newcomer
		asked := 0
		a := start(t, n, "a", 1, func(c *mesh.Config) {
			c.Secrets = func(kind string, id []byte) ([][32]byte, error) {
				asked++
				switch {
				case string(id) == "old":
					return nil, &mesh.RefusedError{Reason: "too old", Hint: "make another"}
				case kind == mesh.CredentialToken:
					return [][32]byte{tokenSecret(1, id), tokenSecret(2, id)}, nil
				case kind == mesh.CredentialKey:
					return [][32]byte{{3}, {4}}, nil
				}
				return nil, nil
			}
			c.Accept = func(_ context.Context, nc mesh.Newcomer) ([]byte, error) { came = nc; return nil, nil }
		})
		pin := sha256.Sum256(a.key.Public().(ed25519.PublicKey))
		// token returns a token whose secret was made for one ID, and that shows another.
		token := func(key byte, made, shown string) mesh.Credential {
			return mesh.Credential{Kind: mesh.CredentialToken, ID: []byte(shown), Secret: tokenSecret(key, []byte(made))}
		}
		pinned := func(c mesh.Credential, b []byte) mesh.Credential { c.Fingerprint = b; return c }
		for i, c := range []struct {
			name string
			mesh.Credential
			want error
		}{
			{"the first key", mesh.Credential{Secret: [32]byte{3}}, nil},
			{"the second key", mesh.Credential{Secret: [32]byte{4}}, nil},
			{"a wrong key", mesh.Credential{Secret: [32]byte{5}}, mesh.ErrWrongKey},
			{"a key with an ID", mesh.Credential{Secret: [32]byte{3}, ID: []byte("not looked at")}, nil},
			{"a token of the first key", token(1, "a", "a"), nil},
			{"a token of the second key", token(2, "a", "a"), nil},
			{"a token of a wrong key", token(3, "a", "a"), mesh.ErrWrongKey},
			{"a token with a changed ID", token(1, "a", "b"), mesh.ErrWrongKey},
			{"a token without its ID", token(1, "a", ""), mesh.ErrWrongKey},
			{"a key shown as a token", mesh.Credential{Kind: mesh.CredentialToken, Secret: [32]byte{3}}, mesh.ErrWrongKey},
			{"an unknown kind", mesh.Credential{Kind: "unheard of", Secret: [32]byte{3}}, mesh.ErrWrongKey},
			{"the whole fingerprint", pinned(token(1, "a", "a"), pin[:]), nil},
			{"half the fingerprint", pinned(token(1, "a", "a"), pin[:16]), nil},
			{"a token with a wrong fingerprint", pinned(token(1, "a", "a"), make([]byte, 32)), mesh.ErrWrongMember},
			{"a key with a wrong fingerprint", pinned(mesh.Credential{Secret: [32]byte{3}}, make([]byte, 16)), mesh.ErrWrongMember},
		} {
			cfg, _ := joining(n, fmt.Sprint("n", i), 2+i)
			cfg.Credential = c.Credential
			came = mesh.Newcomer{}
			asked = 0
			if _, _, err := mesh.Join(t.Context(), cfg, a.addr()); !errors.Is(err, c.want) {
				t.Errorf("Join(%s) = %v, want %v", c.name, err, c.want)
			}
			if errors.Is(c.want, mesh.ErrWrongMember) && asked != 0 {
				t.Errorf("Join(%s) has shown the credential to an unexpected member", c.name)
			}
			if c.want != nil {
				continue
			}
			if came.Kind == "" {
				t.Errorf("Join(%s): Newcomer.Kind is empty", c.name)
			}
			if string(came.ID) != string(c.ID) {
				t.Errorf("Join(%s): Newcomer.ID = %q, want %q", c.name, came.ID, c.ID)
			}
			if time.Until(came.Time).Abs() > time.Second {
				t.Errorf("Join(%s): Newcomer.Time = %v, want about %v", c.name, came.Time, time.Now())
			}
		}

		// A refusal is final only if the newcomer has authenticated the member.
		cfg, _ := joining(n, "z", 100)
		cfg.Credential = token(1, "old", "old")
		_, _, err := mesh.Join(t.Context(), cfg, a.addr())
		wantRefusal(t, "Join(an old token)", err, mesh.RefusedError{Reason: "too old", Hint: "make another"})
		cfg.Credential.Fingerprint = pin[:]
		_, _, err = mesh.Join(t.Context(), cfg, a.addr())
		wantRefusal(t, "Join(an old token with a fingerprint)", err, mesh.RefusedError{Reason: "too old", Hint: "make another", Final: true})

		for name, c := range map[string]mesh.Credential{
			"a short fingerprint": {Fingerprint: []byte("short")},
			"a long ID":           {ID: make([]byte, 5000)},
			"a long kind":         {Kind: string(make([]byte, 65))},
		} {
			cfg.Credential = c
			if _, _, err := mesh.Join(t.Context(), cfg, a.addr()); err == nil {
				t.Errorf("Join(%s) = nil, want an error", name)
			}
		}
		closeAll(a)
	})
}
