// Package agefile encrypts and decrypts backup files with age (age-encryption.org), and explains failures in plain
// terms.
package agefile

import (
	"context"
	"errors"
	"io"
	"slices"
	"strconv"

	"filippo.io/age"

	"gatemesh/internal/fault"
	"gatemesh/internal/memory"
)

// These errors are wrapped by Decrypt. The caller is expected to print the file name before the message of any error
// from Decrypt.
var (
	ErrMalformed     = errors.New("not an age file, or truncated or modified")
	ErrForRecipients = errors.New("is encrypted for recipients, not with a passphrase")
	ErrTooMuchWork   = errors.New("takes too much memory to decrypt")
)

// WorkFactor is the base-2 logarithm of scrypt's cost for a new backup. The value is OWASP's recommendation, and takes
// 128 MiB on every host, so that a small gateway can restore the backup of a large gateway. Tests reduce it.
var WorkFactor = 17

// Work factors of files that the program age has encrypted. Each step doubles the memory.
const (
	AgeWorkFactor = 18 // its default
	MaxWorkFactor = 22 // the most that it decrypts
)

const scrypt = "scrypt" // the type of a passphrase's stanza

// scryptMemory returns the bytes that scrypt needs with age's block size, r = 8.
func scryptMemory(workFactor int) int64 { return 1 << 10 << workFactor }

// PassphraseRecipient returns the recipient that encrypts a backup with a passphrase. An empty passphrase is an error.
func PassphraseRecipient(passphrase string) (age.Recipient, error) {
	r, err := age.NewScryptRecipient(passphrase)
	if err != nil {
		return nil, err
	}
	r.SetWorkFactor(WorkFactor)
	return r, nil
}

// PassphraseIdentities returns the identities that may decrypt a backup with a passphrase, or with one of its other
// spellings. One spelling is always tried: release 0.1.0 took the byte order mark of a passphrase's file for a part of
// the passphrase. An empty passphrase is an error.
func PassphraseIdentities(passphrase string, spellings ...string) ([]age.Identity, error) {
	all := append([]string{passphrase, "\ufeff" + passphrase}, spellings...)
	var ids []age.Identity
	for i, p := range all {
		if slices.Contains(all[:i], p) { // each attempt runs scrypt
			continue
		}
		id, err := age.NewScryptIdentity(p)
		if err != nil {
			return nil, err
		}
		ids = append(ids, id)
	}
	return ids, nil
}

// Encrypt is like [age.Encrypt], but derives the key of a [PassphraseRecipient] within the memory budget. If there is
// not enough memory, it writes nothing and returns a *fault.Error.
func Encrypt(ctx context.Context, w io.Writer, to ...age.Recipient) (encrypted io.WriteCloser, err error) {
	var size int64
	if _, ok := to[0].(*age.ScryptRecipient); ok { // age allows no other recipient beside a passphrase
		size = scryptMemory(WorkFactor)
	}
	err = memory.Run(ctx, size, func() error {
		encrypted, err = age.Encrypt(w, to...)
		return err
	})
	if _, short := errors.AsType[*memory.ShortageError](err); short {
		return nil, fault.Errorf(fault.Unavailable,
			"use `gatemesh backup --recipient KEY FILE`, which needs little memory, or raise the memory limit",
			"cannot encrypt with a passphrase: %v", err)
	}
	return encrypted, err
}

// budgetedIdentity derives the key of a passphrase within the memory budget.
type budgetedIdentity struct {
	age.Identity
	ctx           context.Context
	maxWorkFactor int
}

func (id budgetedIdentity) Unwrap(stanzas []*age.Stanza) (key []byte, err error) {
	var size int64
	_, isPassphrase := id.Identity.(*age.ScryptIdentity)
	if isPassphrase && len(stanzas) == 1 && stanzas[0].Type == scrypt && len(stanzas[0].Args) == 2 {
		n, _ := strconv.Atoi(stanzas[0].Args[1]) // age refuses a malformed number
		if n > id.maxWorkFactor {
			return nil, ErrTooMuchWork
		} else if n > 0 {
			size = scryptMemory(n)
		}
	}
	err = memory.Run(id.ctx, size, func() error {
		key, err = id.Identity.Unwrap(stanzas)
		return err
	})
	return key, err
}

// Decrypt returns a reader for the plaintext of f. length is the size of f in bytes. A passphrase's work factor may be
// at most maxWorkFactor, which must not exceed [MaxWorkFactor]. Errors are of type *fault.Error, unless ctx has ended.
// An error from the reader names the chunk that failed authentication.
func Decrypt(
	ctx context.Context, f io.ReaderAt, length int64, ids []age.Identity, maxWorkFactor int,
) (*io.SectionReader, error) {
	var budgeted []age.Identity
	for _, id := range ids {
		budgeted = append(budgeted, budgetedIdentity{id, ctx, maxWorkFactor})
	}
	r, size, err := age.DecryptReaderAt(f, length, budgeted...)
	var mismatch *age.NoIdentityMatchError
	var shortage *memory.ShortageError
	switch {
	case err != nil && ctx.Err() != nil:
		return nil, context.Cause(ctx)
	case errors.As(err, &shortage):
		return nil, fault.Hintf(
			"raise the memory limit, or decrypt the file with `age` on a larger machine and encrypt it again for a recipient",
			"%w here: %w", ErrTooMuchWork, shortage)
	case errors.As(err, &mismatch):
		return nil, explainMismatch(mismatch, ids)
	case errors.Is(err, ErrTooMuchWork):
		return nil, fault.Hintf("decrypt it with `age`, and encrypt it again with the default work factor",
			"%w", ErrTooMuchWork)
	case err != nil:
		return nil, fault.Hintf("nothing was restored; use another copy of this backup",
			"%w: %w", ErrMalformed, err)
	}
	return io.NewSectionReader(chunks{r, length, size}, 0, size), nil
}

// explainMismatch returns an error that says which kind of secret the backup needs.
func explainMismatch(err *age.NoIdentityMatchError, ids []age.Identity) error {
	_, byPassphrase := ids[0].(*age.ScryptIdentity)
	wanted := slices.Contains(err.StanzaTypes, scrypt)
	switch {
	case byPassphrase && wanted:
		return fault.Hintf("use the passphrase that the backup was created with", "wrong passphrase")
	case byPassphrase:
		return fault.Hintf("use --identity", "%w", ErrForRecipients)
	case wanted:
		return fault.Hintf("omit --identity", "is encrypted with a passphrase")
	}
	return fault.Hintf("use --identity with the identity of one of its recipients", "is encrypted for other recipients")
}

// chunks adds the file position to age's read errors.
type chunks struct {
	io.ReaderAt
	file, plain int64 // sizes of the file and of the plaintext, in bytes
}

// Sizes of the age format, in bytes.
const (
	ageChunk    = 64 << 10
	ageOverhead = 16
)

func (c chunks) ReadAt(p []byte, off int64) (int, error) {
	n, err := c.ReaderAt.ReadAt(p, off)
	if err == nil || errors.Is(err, io.EOF) {
		return n, err
	}
	chunk := (off + int64(n)) / ageChunk
	header := c.file - c.plain - (c.plain+ageChunk-1)/ageChunk*ageOverhead
	return n, fault.Hintf("nothing was restored; use another copy of this backup, or an older one",
		"modified in chunk %d, at byte %d: %w", chunk+1, header+chunk*(ageChunk+ageOverhead), err)
}
