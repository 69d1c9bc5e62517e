package noise

import (
	"encoding/hex"
	"errors"
	"math/big"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"gatemesh/internal/testenv/seeded"
)

// lowOrder returns every encoding of the points of low order on the curve and its twist (https://cr.yp.to/ecdh.html):
// also those that are not reduced, and each with the unused top bit set.
func lowOrder() (points []Key) {
	for _, text := range []string{
		"0000000000000000000000000000000000000000000000000000000000000000",
		"0100000000000000000000000000000000000000000000000000000000000000",
		"e0eb7a7c3b41b8ae1656e3faf19fc46ada098deb9c32b1fd866205165f49b800",
		"5f9c95bca3508c24b1d0b1559c83ef5b04445cc4581c8e86d8224eddd09f1157",
		"ecffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff7f",
		"edffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff7f",
		"eeffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff7f",
	} {
		b, _ := hex.DecodeString(text)
		high := Key(b)
		high[31] |= 0x80
		points = append(points, Key(b), high)
	}
	return points
}

// librariesAgree fails unless both libraries make the same public key, and the same secret or the same refusal.
func librariesAgree(t interface{ Fatalf(string, ...any) }, scalar, point Key) error {
	circl, std := newPrivateKey(scalar, true), newPrivateKey(scalar, false)
	a, errA := circl.dh(point)
	b, errB := std.dh(point)
	if circl.public != std.public || a != b || errA != errB || (errA != nil) != (a == Key{}) {
		t.Fatalf("scalar %x, point %x:\nCIRCL %x, %x, %v\necdh  %x, %x, %v", scalar, point, circl.public, a, errA, std.public, b, errB)
	}
	return errA
}

func TestX25519LibrariesAgree(t *testing.T) {
	// Limbs of all zeros or all ones provoke mistakes in carries.
	limb := rapid.OneOf(rapid.SampledFrom([]uint64{0, 1, 19, 1<<63 - 1, 1 << 63, 1<<64 - 19, 1<<64 - 1}), rapid.Uint64())
	key := rapid.Custom(func(t *rapid.T) (k Key) {
		for i := range 4 {
			le.PutUint64(k[8*i:], limb.Draw(t, "limb"))
		}
		return k
	})
	seeded.Check(t, func(t *rapid.T) {
		scalar := key.Draw(t, "scalar")
		librariesAgree(t, scalar, key.Draw(t, "point"))
		librariesAgree(t, newEphemeral().scalar, newEphemeral().scalar)
		if librariesAgree(t, scalar, rapid.SampledFrom(lowOrder()).Draw(t, "low")) == nil {
			t.Fatal("a point of low order is accepted")
		}
	})
}

// TestX25519NonCanonical tries all values from p - 2 to 2^255 + 1, and those below 2^256 that differ in the top bit.
func TestX25519NonCanonical(t *testing.T) {
	for _, bits := range []uint{255, 256} {
		for below := int64(-1); below <= 21; below++ {
			var wide [33]byte
			new(big.Int).Sub(new(big.Int).Lsh(big.NewInt(1), bits), big.NewInt(below)).FillBytes(wide[:])
			slices.Reverse(wide[:])
			point := Key(wide[:32])
			if refused := librariesAgree(t, newEphemeral().scalar, point) != nil; refused != slices.Contains(lowOrder(), point) {
				t.Errorf("%x is refused: %v", point, refused)
			}
		}
	}
}

func FuzzX25519(f *testing.F) {
	for _, point := range lowOrder() {
		f.Add([]byte("scalar"), point[:])
	}
	f.Fuzz(func(t *testing.T, s, p []byte) {
		var scalar, point Key
		copy(scalar[:], s)
		copy(point[:], p)
		librariesAgree(t, scalar, point)
	})
}

// BenchmarkX25519 decides useCIRCL. A response costs one key and three secrets.
func BenchmarkX25519(b *testing.B) {
	for _, library := range []string{"circl", "ecdh"} {
		k := newPrivateKey(newEphemeral().scalar, library == "circl")
		b.Run("key/library="+library, func(b *testing.B) {
			for b.Loop() {
				newPrivateKey(k.scalar, library == "circl")
			}
		})
		b.Run("secret/library="+library, func(b *testing.B) {
			for b.Loop() {
				k.dh(k.public)
			}
		})
	}
}

// An erased key has the scalar zero. A secret that is derived from it would be no secret.
func TestErasedKeyGivesNoSecret(t *testing.T) {
	other := newEphemeral()
	for _, circl := range []bool{false, true} {
		k := newPrivateKey(Key{1}, circl)
		k.erase()
		if _, err := k.dh(other.public); !errors.Is(err, errErased) {
			t.Errorf("with CIRCL: %v: dh with an erased key = %v, want %v", circl, err, errErased)
		}
	}
}
