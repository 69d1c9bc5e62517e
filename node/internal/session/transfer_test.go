package session

import (
	"testing"

	"github.com/fxamacker/cbor/v2"

	"gatemesh/mesh"
)

func FuzzDecodeTransfer(f *testing.F) {
	b, err := cbor.Marshal(transferRequest{Final: true, Exports: [][]byte{make([]byte, 289), {}}, Epochs: []uint64{1, 2}})
	if err != nil {
		f.Fatal(err)
	}
	f.Add(b)
	f.Add([]byte{0xa1, 2, 0x9b})
	f.Fuzz(func(t *testing.T, b []byte) {
		h, err := mesh.Decode[transferRequest](b)
		if err == nil && (len(h.Exports) == 0 || len(h.Exports) > maxTransferSessions) {
			t.Fatalf("%d exports", len(h.Exports))
		}
	})
}
