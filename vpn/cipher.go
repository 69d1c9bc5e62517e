package vpn

import (
	"crypto/cipher"
	"reflect"
	"sync/atomic"
)

// keyedCipher is the key for one direction of a keypair, and the cipher made from that key. Session export reads the
// key here, because a cipher does not give its key back. The caller serializes the methods.
type keyedCipher struct {
	key   Key
	aead  cipher.AEAD  // nil: erased
	users atomic.Int32 // the loans that have not ended, plus one until erase is called
}

// init moves key into c, and leaves zeros in its place.
func (c *keyedCipher) init(key *Key, newAEAD func(*Key) cipher.AEAD) {
	c.key = *key
	c.aead = newAEAD(key)
	c.users.Store(1)
	clear(key[:])
}

// erase overwrites the key. The cipher's own copy is overwritten when the last loan has ended, so that no message is
// ever sealed under a half-erased key.
func (c *keyedCipher) erase() {
	if c.aead == nil {
		return
	}
	own := cipherLoan{c.aead, &c.users}
	clear(c.key[:])
	c.aead = nil
	own.end()
}

// lend returns the cipher for use without a lock. c must not be erased.
func (c *keyedCipher) lend() cipherLoan {
	c.users.Add(1)
	return cipherLoan{c.aead, &c.users}
}

// cipherLoan keeps the cipher of a keyedCipher intact until end is called, even if the keyedCipher is erased meanwhile.
// A cipher has no state besides its key, so several goroutines may use it at once.
type cipherLoan struct {
	aead  cipher.AEAD
	users *atomic.Int32
}

// end must be called exactly once, after the last use of the cipher.
func (l *cipherLoan) end() {
	if l.users.Add(-1) == 0 {
		eraseAEAD(l.aead)
	}
	*l = cipherLoan{}
}

// eraseAEAD overwrites the key inside a cipher, which has no method for that.
func eraseAEAD(aead cipher.AEAD) {
	if c, ok := aead.(*aesGCM); ok {
		zero(c.block)
		aead = c.AEAD
	}
	zero(aead)
}

// zero overwrites the struct to which a library's cipher points. If a library ever keeps its key elsewhere, that copy is
// left to the garbage collector and a test fails, but sessions are unaffected.
func zero(c any) {
	if v := reflect.ValueOf(c); v.Kind() == reflect.Pointer {
		v.Elem().SetZero()
	}
}
