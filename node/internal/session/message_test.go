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
		if err != nil {
			return
		}
		if len(i.Initiation) != vpn.OpenedInitiationSize {
			t.Errorf("Decode accepts an initiation of %d bytes, want %d", len(i.Initiation), vpn.OpenedInitiationSize)
		}
		if !i.From.IsValid() {
			t.Error("Decode accepts an initiation without a sender")
		}
		if i.Load < 0 {
			t.Errorf("Decode accepts the load %d", i.Load)
		}
	})
}

func FuzzDecodeDatagram(f *testing.F) {
	m := make([]byte, 32) // a WireGuard keepalive
	m[0] = 4
	b, err := cbor.Marshal(datagram{From: netip.MustParseAddrPort("192.0.2.1:9"), Message: m})
	if err != nil {
		f.Fatal(err)
	}
	f.Add(b)
	f.Fuzz(func(t *testing.T, b []byte) {
		d, err := mesh.Decode[datagram](b)
		if err != nil {
			return
		}
		if len(d.Message) < 32 {
			t.Errorf("Decode accepts a message of %d bytes, want at least 32", len(d.Message))
		}
		if !d.From.IsValid() {
			t.Error("Decode accepts a datagram without a sender")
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
		if len(requests) > maxChannelRequests {
			t.Errorf("Decode accepts %d requests, want at most %d", len(requests), maxChannelRequests)
		}
		for _, r := range requests {
			if r.Number == 0 {
				t.Error("Decode accepts the channel number 0")
			}
			if !r.Addr.IsValid() || r.Addr.Addr().Zone() != "" {
				t.Errorf("Decode accepts the address %v, want a valid address without a zone", r.Addr)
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
			t.Errorf("Decode accepts %d exports, want 1 to %d", len(h.Exports), maxTransferSessions)
		}
	})
}

// The largest report of paths, and the largest answer, fit the limits of the mesh.
func TestPathReportsFit(t *testing.T) {
	longest := core.Path{Endpoint: netip.MustParseAddrPort("[2001:db8::1]:65535")}
	answer, _ := cbor.Marshal(pathReport{Paths: slices.Repeat([]core.Path{longest}, maxFormerPaths)})
	longest.Boot = math.MaxInt64
	call, _ := cbor.Marshal(pathReport{Paths: slices.Repeat([]core.Path{longest}, reportSize)})
	if len(call) > mesh.MaxMessage {
		t.Errorf("the largest call has %d bytes, want at most %d", len(call), mesh.MaxMessage)
	}
	if len(answer) > mesh.MaxAnswer {
		t.Errorf("the largest answer has %d bytes, want at most %d", len(answer), mesh.MaxAnswer)
	}
	if _, err := mesh.Decode[pathReport](answer); err != nil {
		t.Errorf("decode the largest answer: %v", err)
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
		maps.DeleteFunc(open, func(_ model.Key, isOpen bool) bool { return !isOpen })

		restart := pathReport{First: true, Restarted: true}
		former, err := m.onPathReport(t.Context(), gateway.ID{2}, restart)
		if err != nil {
			t.Errorf("onPathReport after a restart: %v", err)
		}
		if !former.Valid() {
			t.Errorf("a restart is answered with the invalid report %+v", former)
		}
		if len(former.Paths) != len(open) {
			t.Errorf("a restart is answered with %d paths, want %d", len(former.Paths), len(open))
		}
		if left, _ := m.onPathReport(t.Context(), gateway.ID{2}, restart); len(left.Paths) > 0 {
			t.Errorf("a second restart is answered with %d paths, want none", len(left.Paths))
		}
	})
}
