package noise

import (
	"crypto/rand"
	"encoding/hex"
	"testing"

	"golang.org/x/crypto/blake2s"
	"golang.zx2c4.com/wireguard/device"
)

// TestKDF has the vectors of wireguard-go's device/kdf_test.go.
func TestKDF(t *testing.T) {
	for _, tt := range []struct {
		key, input string
		want       [3]string
	}{
		{"test-key", "test-input", [3]string{
			"6f0e5ad38daba1bea8a0d213688736f19763239305e0f58aba697f9ffc41c633",
			"df1194df20802a4fe594cde27e92991c8cae66c366e8106aaa937a55fa371e8a",
			"fac6e2745a325f5dc5d11a5b165aad08b0ada28e7b4e666b7c077934a4d76c24",
		}},
		{"wireguard", "wireguard", [3]string{
			"491d43bbfdaa8750aaf535e334ecbfe5129967cd64635101c566d4caefda96e8",
			"1e71a379baefd8a79aa4662212fcafe19a23e2b609a3db7d6bcba8f560e3d25f",
			"31e1ae48bddfbe5de38f295e5452b1909a1b4e38e183926af3780b0c1e1f0160",
		}},
		{"", "", [3]string{
			"8387b46bf43eccfcf349552a095d8315c4055beb90208fb1be23b894bc2ed5d0",
			"58a0e5f6faefccf4807bff1f05fa8a9217945762040bcec2f4b4a62bdfe0e86e",
			"0ce6ea98ec548f8e281e93e32db65621c45eb18dc6f0a7ad94178610a2f7338e",
		}},
	} {
		var chain [32]byte
		copy(chain[:], tt.key) // HMAC pads short keys with zeros
		t1, t2, t3 := kdf(&chain, []byte(tt.input), 3)
		got := [3]string{hex.EncodeToString(t1[:]), hex.EncodeToString(t2[:]), hex.EncodeToString(t3[:])}
		if got != tt.want {
			t.Errorf("kdf(%q, %q) = %s, want %s", tt.key, tt.input, got, tt.want)
		}
	}
}

// hash and hmac work in buffers of a fixed size. Up to that size they equal the libraries' functions, and beyond it they
// must never drop input.
func TestHashesTakeAllInputOrPanic(t *testing.T) {
	key := randomKey()
	for _, tt := range []struct {
		name      string
		limit     int
		ours      func(a, b []byte) [32]byte
		reference func(input []byte) [32]byte
	}{
		{"hash", maxHashInput, hash, blake2s.Sum256},
		{
			"hmac", maxHMACInput,
			func(a, b []byte) [32]byte { return hmac(&key, a, b) },
			func(input []byte) (sum [32]byte) {
				device.HMAC1(&sum, key[:], input)
				return sum
			},
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			input := make([]byte, tt.limit+1)
			rand.Read(input)
			for n := range tt.limit + 1 {
				if got, want := tt.ours(input[:n/2], input[n/2:n]), tt.reference(input[:n]); got != want {
					t.Errorf("%s of %d bytes = %x, want %x", tt.name, n, got, want)
				}
			}
			defer func() {
				if recover() == nil {
					t.Errorf("%s of %d bytes returns, want a panic", tt.name, len(input))
				}
			}()
			tt.ours(input[:1], input[1:])
		})
	}
}
