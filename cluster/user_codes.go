package cluster

import (
	"context"
	"crypto/subtle"
	"errors"
	"slices"
	"strconv"
)

// RecoveryCodes is the number of recovery codes that a user gets at once.
const RecoveryCodes = 10

// ErrNoRecoveryCode says that a recovery code is wrong or was used before.
var ErrNoRecoveryCode = errors.New("no such recovery code")

// recoveryField returns the field that holds the hash of one recovery code, and is empty once the code is used. Each code has
// its own cell, so that concurrent uses at two gateways both count.
func recoveryField(i int) string { return "recovery-code/" + strconv.Itoa(i) }

// putRecoveryCodes replaces all of a user's recovery codes with up to RecoveryCodes hashes.
func (t *tx) putRecoveryCodes(r ref, hashes [][]byte) error {
	fields := map[string][]byte{}
	for i := range RecoveryCodes {
		if fields[recoveryField(i)] = nil; i < len(hashes) {
			fields[recoveryField(i)] = hashes[i]
		}
	}
	return t.PutChanged(r, fields)
}

// unusedRecoveryCodes returns the cells of a user's unused recovery codes, except those ignored because of an eviction.
func (v *evictionEffects) unusedRecoveryCodes(s source, user *entity) (cells []cell, err error) {
	for i := range RecoveryCodes {
		c := user.Get(recoveryField(i))
		ignored, err := v.ignored(s, c)
		if err != nil {
			return nil, err
		}
		if c != nil && len(c.Value) > 0 && !ignored {
			cells = append(cells, *c)
		}
	}
	return cells, nil
}

// UseRecoveryCode spends the recovery code with a hash. It returns ErrNoRecoveryCode, or an error that wraps ErrNotFound.
func (s *Store) UseRecoveryCode(ctx context.Context, name string, hash []byte) error {
	return s.update(ctx, func(t *tx) error {
		e, err := userTable.existing(t, []byte(name))
		if err != nil {
			return err
		}
		v, err := readEvictionEffects(t)
		if err != nil {
			return err
		}
		unused, err := v.unusedRecoveryCodes(t, e)
		if err != nil {
			return err
		}
		for _, c := range unused {
			if subtle.ConstantTimeCompare(c.Value, hash) == 1 {
				return t.Put(userRef(name), c.Field, nil)
			}
		}
		return ErrNoRecoveryCode
	})
}

// RequiresTOTP reports whether SettingTOTPRoles names a role.
func (s *Store) RequiresTOTP(role string) (bool, error) {
	roles, err := s.AdminSetting(SettingTOTPRoles)
	return slices.Contains(splitList(roles), role), err
}

func checkRoles(list string) error {
	for _, role := range splitList(list) {
		if err := oneOf(RoleAdmin, "operator", "viewer", roleLeast)(role); err != nil {
			return err
		}
	}
	return nil
}
