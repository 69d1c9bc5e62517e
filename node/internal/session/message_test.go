package session

import (
	"maps"
	"math"
	"net/netip"
	"slices"
	"testing"

	"github.com/fxamacker/cbor/v2"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/node/internal/session/core"
	"gatemesh/vpn"
)

func FuzzDecodeSteeredInitiation(f *testing.F) {
	for _, size := range []int{0, 148, vpn.OpenedInitiationSize, vpn.OpenedInitiationSize + 1} {
		m := append([]byte{1}, make([]byte, size)...)[:size]
		b, err := cbor.Marshal(steeredInitiation{From: netip.MustParseAddrPort("192.0.2.1:9"), Initiation: m})
		if err != nil {
			f.Fatal(err)
		}
		f.Add(b)
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		i, err := mesh.Decode[steeredInitiation](b)
		if err == nil && (len(i.Initiation) != vpn.OpenedInitiationSize || !i.From.IsValid() || i.Load < 0) {
			t.Fatalf("%d bytes from %v, load %d", len(i.Initiation), i.From, i.Load)
		}
	})
}

func FuzzDecodeDatagram(f *testing.F) {
	m := make([]byte, 32)
	m[0] = 4
	b, err := cbor.Marshal(datagram{From: netip.MustParseAddrPort("192.0.2.1:9"), Message: m})
	if err != nil {
		f.Fatal(err)
	}
	f.Add(b)
	f.Fuzz(func(t *testing.T, b []byte) {
		d, err := mesh.Decode[datagram](b)
		if err == nil && (len(d.Message) < 32 || !d.From.IsValid()) {
			t.Fatalf("%+v", d)
		}
	})
}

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

func FuzzDecodeTransfer(f *testing.F) {
	b, err := cbor.Marshal(transferRequest{Final: true, Exports: [][]byte{make([]byte, 289), {}}, Terms: []uint64{1, 2}})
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

func TestPathReportsFit(t *testing.T) {
	longest := core.Path{Endpoint: netip.MustParseAddrPort("[2001:db8::1]:65535")}
	answer, _ := cbor.Marshal(pathReport{Paths: slices.Repeat([]core.Path{longest}, maxFormerPaths)})
	longest.Boot = math.MaxInt64
	call, _ := cbor.Marshal(pathReport{Paths: slices.Repeat([]core.Path{longest}, reportSize)})
	if _, err := mesh.Decode[pathReport](answer); err != nil || len(call) > mesh.MaxMessage || len(answer) > mesh.MaxAnswer {
		t.Errorf("a call has %d bytes, an answer %d: %v", len(call), len(answer), err)
	}
}

// Whatever a gateway has reported, its next first report replaces it.
func FuzzPathReport(f *testing.F) {
	seed, _ := cbor.Marshal(pathReport{Paths: []core.Path{{Device: model.Key{7}, Endpoint: netip.MustParseAddrPort("192.0.2.1:1"), Boot: 1}, {}}})
	f.Add(seed)
	m := newTestManager(f, newTestStore(f))
	f.Fuzz(func(t *testing.T, b []byte) {
		r, err := mesh.Decode[pathReport](b)
		if err != nil {
			return
		}
		if _, err := m.onPathReport(t.Context(), gateway.ID{2}, r); err != nil {
			t.Fatal(err)
		}
		open := map[model.Key]bool{}
		for _, p := range r.Paths {
			open[p.Device] = p.Endpoint.IsValid()
		}
		maps.DeleteFunc(open, func(_ model.Key, is bool) bool { return !is })
		former, err := m.onPathReport(t.Context(), gateway.ID{2}, pathReport{First: true, Restarted: true})
		left, _ := m.onPathReport(t.Context(), gateway.ID{2}, pathReport{First: true, Restarted: true})
		if err != nil || !former.Valid() || len(former.Paths) != len(open) || len(left.Paths) > 0 {
			t.Errorf("of %d paths %d came back and %d are left: %v", len(open), len(former.Paths), len(left.Paths), err)
		}
	})
}
