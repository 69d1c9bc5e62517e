package model

import (
	"crypto/ecdh"
	"encoding/hex"
	"errors"
	"slices"
	"testing"
)

func TestParseKey(t *testing.T) {
	k := basePoint
	if got, err := ParseKey(KeyString(k)); err != nil || got != k {
		t.Errorf("ParseKey(%q) = %x, %v, want %x", KeyString(k), got, err, k)
	}
	text := KeyString(k)
	bad := []string{"", "x", text[:43], text + "\n", " " + text, text[:42] + "B=", "_" + text[1:]}
	// RFC 7748, section 6.1, also with the unused bit set or above the prime.
	for _, h := range []string{
		"0000000000000000000000000000000000000000000000000000000000000000",
		"0100000000000000000000000000000000000000000000000000000000000000",
		"e0eb7a7c3b41b8ae1656e3faf19fc46ada098deb9c32b1fd866205165f49b800",
		"5f9c95bca3508c24b1d0b1559c83ef5b04445cc4581c8e86d8224eddd09f1157",
		"ecffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff7f",
		"edffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff7f",
		"eeffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff7f",
		"0000000000000000000000000000000000000000000000000000000000000080",
	} {
		b, err := hex.DecodeString(h)
		check(t, err)
		bad = append(bad, KeyString(Key(b)))
	}
	for _, s := range bad {
		if _, err := ParseKey(s); !errors.Is(err, ErrInvalidKey) {
			t.Errorf("ParseKey(%q) = %v, want %v", s, err, ErrInvalidKey)
		}
	}
}

// TestValidKeyIsExact compares the list of refused keys with what X25519 refuses.
func TestValidKeyIsExact(t *testing.T) {
	private, err := ecdh.X25519().NewPrivateKey((&[32]byte{31: 64})[:])
	check(t, err)
	refuses := func(k Key) bool {
		public, err := ecdh.X25519().NewPublicKey(k[:])
		check(t, err)
		_, err = private.ECDH(public)
		return err != nil
	}
	low := slices.Clone(lowOrder[:])
	for _, k := range lowOrder {
		for bit := range 8 {
			k[bit] ^= 1 << bit
			low = append(low, k)
			k[31] ^= 0x80
			low = append(low, k)
		}
	}
	for b := range 256 {
		near := nearPrime(byte(b))
		low = append(low, near, Key{0: byte(b)}, Key{0: byte(b), 31: 0x80})
	}
	refused := 0
	for _, k := range low {
		for range 2 {
			k[31] ^= 0x80
			want := refuses(k)
			if got := ValidKey(k) != nil; got != want {
				t.Errorf("%x is refused: %v, by X25519: %v", k, got, want)
			}
			if want {
				refused++
			}
		}
	}
	if refused < 2*len(lowOrder) {
		t.Errorf("X25519 refused %d keys, want at least %d", refused, 2*len(lowOrder))
	}
}

func FuzzParseKey(f *testing.F) {
	f.Add(KeyString(basePoint))
	f.Add("")
	f.Fuzz(func(t *testing.T, s string) {
		if k, err := ParseKey(s); err == nil && KeyString(k) != s {
			t.Errorf("%q was read as %q", s, KeyString(k))
		}
	})
}

// basePoint is a valid public key.
var basePoint = Key{9}

func check(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
