package cluster

import (
	"gatemesh/cluster/crdt"
	"gatemesh/internal/gateway"
)

// The one-time codes of a local user are fields of the user. A person in a directory has no user, and gets an entity
// with the same fields instead. The methods for codes take an Account, and work on either.

// Account identifies a local user, or a person in a directory.
type Account struct {
	Name   string // of the user; for a person in a directory, only shown in the audit log
	Person string // the PersonID of a person in a directory; "" for a local user
}

// Codes is the state of an account's one-time codes. The fields are as in a [User].
type Codes struct {
	Account
	TOTP, Seal    string
	RecoveryCodes int
	// Stale says that the codes of a person in a directory predate a renewal, so a thief may know the secret, or may
	// have chosen it. TOTP is then not empty, but must not be used. For a local user, User.Stale has the same effect.
	Stale bool
}

// Codes returns the state of the user's one-time codes.
func (u User) Codes() Codes {
	return Codes{Account: Account{Name: u.Name}, TOTP: u.TOTP, Seal: u.Seal, RecoveryCodes: u.RecoveryCodes}
}

var directoryAccountKind = declare(kind{
	name: "directory-account", // the ID is the PersonID, decoded

	noun:        "directory account",
	protections: unprotected,
	mayRevoke:   whenDeleted,
	backup:      restoredWithAll,
	private:     &privateRule{privateOfAccount},

	audit: dropIfUnchanged,
	Kind:  crdt.Kind{NeedsEpoch: func(_ []byte, c *cell) bool { return c.Field == fieldTOTP && len(c.Value) == 0 }},
	fields: []field{
		{name: fieldName, flags: public},
		{name: fieldTOTP, flags: conflicts | revokes},
		{name: fieldUsedTOTP, flags: unaudited | unreviewed},
		{name: "*", flags: revokes},
	},
})

func (a Account) ref() ref {
	if a.Person == "" {
		return userRef(a.Name)
	}
	id, _ := gateway.ParseID(a.Person)
	return directoryAccountKind.ref(id[:])
}

// read returns the account's entity. The entity of a person in a directory is empty until their codes are first
// changed. For a local user that does not exist, the error wraps ErrNotFound.
func (a Account) read(s source) (*entity, error) {
	if a.Person == "" {
		return userTable.existing(s, []byte(a.Name))
	}
	return s.Entity(a.ref())
}

// Codes returns the state of an account's one-time codes. For a local user that does not exist, the error wraps
// ErrNotFound.
func (s *Store) Codes(a Account) (c Codes, err error) {
	err = s.viewMembership(func(txn snapshot, v *membership) error {
		e, err := a.read(txn)
		if err != nil {
			return err
		}
		c = v.userOf(a.Name, e).Codes()
		if a.Person != "" && c.TOTP != "" {
			secret, valid := v.unmarked(c.TOTP)
			c.TOTP = secret
			c.Stale = !valid
		}
		return nil
	})
	c.Account = a
	return c, err
}

// changeAccount applies c to the account, whose entity is e.
func (t *tx) changeAccount(a Account, e *entity, c UserChange) error {
	if a.Person != "" {
		if err := t.Create(a.ref()); err != nil {
			return err
		}
		if err := t.PutChanged(a.ref(), map[string][]byte{fieldName: []byte(brief(a.Name))}); err != nil {
			return err
		}
	}
	if a.Person != "" && c.TOTP != nil && *c.TOTP != "" {
		secret, err := t.marked(*c.TOTP)
		if err != nil {
			return err
		}
		c.TOTP = &secret
	}
	return t.changeUser(a.ref(), e, c)
}
