package session

import (
	"net/netip"
	"testing"

	"github.com/fxamacker/cbor/v2"

	"gatemesh/mesh"
)

func FuzzDecodeChannelRequests(f *testing.F) {
	for number, addr := range []string{"192.0.2.1:9", "192.0.2.1:9", "[fe80::1%eth0]:9"} {
		b, err := cbor.Marshal([]channelRequest{{Addr: netip.MustParseAddrPort(addr), Number: uint32(number)}})
		if err != nil {
			f.Fatal(err)
		}
		f.Add(b)
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		requests, _ := mesh.Decode[channelBatch](b)
		for i, r := range requests {
			if i >= maxChannelRequests || r.Number == 0 || !r.Addr.IsValid() || r.Addr.Addr().Zone() != "" {
				t.Fatalf("request %d: %+v", i, r)
			}
		}
	})
}
