// Package agefile encrypts and decrypts backup files with age (age-encryption.org), and explains failures in plain terms.
package agefile

import (
	"errors"
	"io"
	"slices"
	"strings"

	"filippo.io/age"

	"gatemesh/node/api"
)

// These errors are wrapped by Decrypt. The caller is expected to print the file name before the message of any error from
// Decrypt.
var (
	ErrMalformed     = errors.New("not an age file, or truncated or modified")
	ErrForRecipients = errors.New("is encrypted for recipients, not with a passphrase")
	ErrTooMuchWork   = errors.New("takes too much memory to decrypt")
)

// WorkFactor is the base-2 logarithm of scrypt's cost for a new backup. The value is age's default, which takes 256 MiB;
// each further step doubles the memory. Tests reduce it.
var WorkFactor = 18

// PassphraseRecipient returns the recipient that encrypts a backup with a passphrase. An empty passphrase is an error.
func PassphraseRecipient(passphrase string) (age.Recipient, error) {
	r, err := age.NewScryptRecipient(passphrase)
	if err != nil {
		return nil, err
	}
	r.SetWorkFactor(WorkFactor)
	return r, nil
}

// Decrypt returns a reader for the plaintext of f. length is the size of f in bytes. Errors are of type *api.Error. An error
// from the reader names the chunk that failed authentication.
func Decrypt(f io.ReaderAt, length int64, ids []age.Identity) (*io.SectionReader, error) {
	r, size, err := age.DecryptReaderAt(f, length, ids...)
	var mismatch *age.NoIdentityMatchError
	switch {
	case errors.As(err, &mismatch):
		return nil, explainMismatch(mismatch, ids)
	case err != nil && strings.Contains(err.Error(), "work factor too large"): // age has no error type for this
		return nil, api.Hintf("decrypt it with `age`, and encrypt it again with the default work factor", "%w", ErrTooMuchWork)
	case err != nil:
		return nil, api.Hintf("nothing was restored; use another copy of this backup",
			"%w: %w", ErrMalformed, err)
	}
	return io.NewSectionReader(chunks{r, length, size}, 0, size), nil
}

// explainMismatch returns an error that says which kind of secret the backup needs.
func explainMismatch(err *age.NoIdentityMatchError, ids []age.Identity) error {
	const scrypt = "scrypt"
	_, byPassphrase := ids[0].(*age.ScryptIdentity)
	wanted := slices.Contains(err.StanzaTypes, scrypt)
	switch {
	case byPassphrase && wanted:
		return api.Hintf("use the passphrase that the backup was created with", "wrong passphrase")
	case byPassphrase:
		return api.Hintf("use --identity-file", "%w", ErrForRecipients)
	case wanted:
		return api.Hintf("omit --identity-file", "is encrypted with a passphrase")
	}
	return api.Hintf("use --identity-file with the identity of one of its recipients", "is encrypted for other recipients")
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
	return n, api.Hintf("nothing was restored; use another copy of this backup, or an older one",
		"modified in chunk %d, at byte %d: %w", chunk+1, header+chunk*(ageChunk+ageOverhead), err)
}
