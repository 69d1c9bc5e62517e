package access

import (
	"context"
	"crypto/rand"
	"crypto/subtle"
	"encoding/base64"
	"fmt"
	"strings"

	"golang.org/x/crypto/argon2"

	"gatemesh/internal/memory"
)

// Passwords are stored as Argon2id in the text form of its reference implementation,
// $argon2id$v=19$m=19456,t=10,p=4$SALT$HASH. Hashes are replicated, so the smallest gateway must be able to check them.
// The memory is that of OWASP's recommendation (19 MiB, 2 passes). Five times the passes make the product of memory and
// passes about that of the second recommendation of RFC 9106, section 4 (64 MiB, 3 passes).
const (
	argonTime    = 10
	argonThreads = 4
	argonSalt    = 16 // bytes
	argonHash    = 32

	maxArgonTime   = 16
	maxArgonMemory = 256 << 10
)

// PasswordMemory is the Argon2 memory cost of a new hash, in KiB. Tests reduce it.
var PasswordMemory uint32 = 19 << 10

// hashSlots limits the CPU that [CheckPassword] and [HashPassword] use.
var hashSlots = make(chan struct{}, 2)

// inHashSlot waits for one of the hashSlots, and runs hash in it.
func inHashSlot(ctx context.Context, hash func() error) error {
	select {
	case hashSlots <- struct{}{}:
	case <-ctx.Done():
		return ctx.Err()
	}
	defer func() { <-hashSlots }()
	return hash()
}

// verifier is a parsed password hash.
type verifier struct {
	time, memory uint32
	threads      uint8
	salt, hash   []byte
}

// dummyVerifier returns a verifier that matches no password, but takes as long to check as a real verifier.
func dummyVerifier() verifier {
	return verifier{argonTime, PasswordMemory, argonThreads, make([]byte, argonSalt), nil}
}

// derive returns the hash of a password. It waits for memory; see [memory.Run].
func (v verifier) derive(ctx context.Context, password string) (hash []byte, err error) {
	err = memory.Run(ctx, int64(v.memory)<<10, func() error {
		hash = argon2.IDKey([]byte(password), v.salt, v.time, v.memory, v.threads, argonHash)
		return nil
	})
	return hash, err
}

// matches reports whether password is correct. It takes a tenth of a second or more.
func (v verifier) matches(ctx context.Context, password string) (bool, error) {
	got, err := v.derive(ctx, password)
	return err == nil && len(v.hash) > 0 && subtle.ConstantTimeCompare(got, v.hash) == 1, err
}

// CheckPassword reports whether password matches hash, a result of HashPassword. If hash is empty or malformed,
// CheckPassword returns false after the same time that a real check takes.
func CheckPassword(ctx context.Context, hash, password string) (ok bool, err error) {
	err = inHashSlot(ctx, func() (err error) {
		ok, err = verifierOrDummy(hash).matches(ctx, password)
		return err
	})
	return ok, err
}

func verifierOrDummy(hash string) verifier {
	if v, ok := parseVerifier(hash); ok {
		return v
	}
	return dummyVerifier()
}

// HashPassword returns the hash of a password, to be stored in cluster.User.Verifier.
func HashPassword(ctx context.Context, password string) (string, error) {
	v := dummyVerifier()
	v.salt = make([]byte, argonSalt)
	rand.Read(v.salt)
	err := inHashSlot(ctx, func() (err error) {
		v.hash, err = v.derive(ctx, password)
		return err
	})
	return v.String(), err
}

func (v verifier) String() string {
	b64 := base64.RawStdEncoding.EncodeToString
	return fmt.Sprintf("$argon2id$v=%d$m=%d,t=%d,p=%d$%s$%s", argon2.Version, v.memory, v.time, v.threads, b64(v.salt),
		b64(v.hash))
}

// parseVerifier reads what String returned. ok is false if it is malformed, or would take too much memory or time.
func parseVerifier(s string) (v verifier, ok bool) {
	parts := strings.Split(s, "$")
	if len(parts) != 6 || parts[0] != "" || parts[1] != "argon2id" || parts[2] != fmt.Sprint("v=", argon2.Version) {
		return v, false
	}
	if n, err := fmt.Sscanf(parts[3], "m=%d,t=%d,p=%d", &v.memory, &v.time, &v.threads); err != nil || n != 3 {
		return v, false
	}
	var err1, err2 error
	v.salt, err1 = base64.RawStdEncoding.DecodeString(parts[4])
	v.hash, err2 = base64.RawStdEncoding.DecodeString(parts[5])
	ok = err1 == nil && err2 == nil && len(v.salt) >= 8 && len(v.salt) <= 64 && len(v.hash) == argonHash &&
		v.time >= 1 && v.time <= maxArgonTime && v.memory >= 8 && v.memory <= maxArgonMemory && v.threads >= 1 &&
		v.String() == s
	return v, ok
}
