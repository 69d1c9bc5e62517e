package access

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"strings"

	"gatemesh/cluster"
	"gatemesh/node/api"
)

// A recovery code can be used once in place of a one-time code. It has 16 base32 characters; with 80 random bits it needs no
// slow hash.
const recoveryCodeLength = 16

var errWrongRecoveryCode = api.Errorf(api.NeedsCode, "each works once; an administrator can make new ones: `gatemesh user recovery-codes NAME`",
	"the recovery code is wrong, or was used before")

// newRecoveryCodes returns codes for the user, and their hashes for the store.
func newRecoveryCodes() (codes api.RecoveryCodes, hashes [][]byte) {
	for range cluster.RecoveryCodes {
		c := strings.ToLower(rand.Text())
		code := c[:4] + "-" + c[4:8] + "-" + c[8:12] + "-" + c[12:recoveryCodeLength]
		hash, _ := hashRecoveryCode(code)
		codes.Codes, hashes = append(codes.Codes, code), append(hashes, hash)
	}
	return codes, hashes
}

// hashRecoveryCode hashes a code, ignoring case, spaces and hyphens. ok is false if the length is wrong for a recovery code.
func hashRecoveryCode(typed string) (hash []byte, ok bool) {
	code := strings.NewReplacer("-", "", " ", "").Replace(strings.ToLower(typed))
	sum := sha256.Sum256([]byte("gatemesh recovery code v1\x00" + code))
	return sum[:], len(code) == recoveryCodeLength
}

func (m *Manager) useRecoveryCode(ctx context.Context, name string, hash []byte) error {
	ctx = cluster.WithActor(ctx, cluster.Actor{Name: name, Source: "recovery code"})
	switch err := m.store.UseRecoveryCode(ctx, name, hash); {
	case errors.Is(err, cluster.ErrNoRecoveryCode):
		return errWrongRecoveryCode
	case errors.Is(err, cluster.ErrNotFound):
		return errWrongPassword
	case err != nil:
		return err
	}
	m.cfg.Log.Info("recovery code used", "user", name)
	m.cfg.Spread(ctx)
	return nil
}

// RenewRecoveryCodes implements [api.RenewRecoveryCodes]. It may return an error that wraps cluster.ErrNotFound.
func (m *Manager) RenewRecoveryCodes(ctx context.Context, name string) (api.RecoveryCodes, error) {
	u, err := m.store.User(name)
	if err != nil {
		return api.RecoveryCodes{}, err
	}
	if u.TOTP == "" {
		return api.RecoveryCodes{}, api.Errorf(api.Invalid, "the user must first enable one-time codes on the web page", "%s has no one-time codes", name)
	}
	codes, hashes := newRecoveryCodes()
	if err := m.store.ChangeUser(ctx, name, cluster.UserChange{RecoveryCodes: hashes}); err != nil {
		return api.RecoveryCodes{}, err
	}
	return codes, nil
}

// RenewOwnRecoveryCodes implements [api.RenewOwnRecoveryCodes].
func (m *Manager) RenewOwnRecoveryCodes(ctx context.Context, c api.Confirmation) (api.RecoveryCodes, error) {
	u, err := m.confirmSelf(ctx, c.Password)
	if err == nil {
		err = keepLogin(m.checkCode(ctx, u, c.Code, true))
	}
	if err != nil {
		return api.RecoveryCodes{}, err
	}
	return m.RenewRecoveryCodes(ctx, u.Name)
}
