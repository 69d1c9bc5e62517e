package mesh

import (
	"bytes"
	"encoding/binary"
	"errors"
	"net/netip"
	"runtime"
	"testing"

	"gatemesh/internal/gateway"
)

// body returns the frame without its header.
func body(frame []byte) []byte { return frame[frameHeader:] }

// wantLength checks the length of a field that a decoder has accepted.
func wantLength(t *testing.T, field string, value []byte, want int) {
	t.Helper()
	if len(value) != want {
		t.Fatalf("%s was accepted with %d bytes, want %d", field, len(value), want)
	}
}

// wantMaxLength checks that a field that a decoder has accepted is within its limit.
func wantMaxLength[T string | []byte](t *testing.T, field string, value T, limit int) {
	t.Helper()
	if len(value) > limit {
		t.Fatalf("%s was accepted with %d bytes, want at most %d", field, len(value), limit)
	}
}

func FuzzReadFrame(f *testing.F) {
	f.Add(encode(kindHello, hello{Cluster: make([]byte, 16)}))
	f.Add(encode(kindClosing, nil))
	f.Add([]byte{0, 0, 0, 0, 1})
	f.Add([]byte{0xff, 0xff, 0xff, 0xff, 1, 2})
	f.Add([]byte{0, 0, 0, 9, 1, 2})
	f.Fuzz(func(t *testing.T, b []byte) {
		k, got, err := readFrame(bytes.NewReader(b), helloLimit)
		if err != nil {
			return
		}
		wantMaxLength(t, "the body", got, min(helloLimit, len(b)-frameHeader))
		again := make([]byte, frameHeader, frameHeader+len(got))
		binary.BigEndian.PutUint32(again, uint32(1+len(got)))
		again[4] = byte(k)
		again = append(again, got...)
		if sent := b[:len(again)]; !bytes.Equal(again, sent) {
			t.Fatalf("readFrame() returns the frame %x, want %x", again, sent)
		}
	})
}

// Memory is allocated for bytes that arrive, not for the length in the header.
func TestFrameTakesMemoryAsItComes(t *testing.T) {
	head := []byte{0, 0x10, 0, 0, 1} // announces 1 MiB
	const runs = 64
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	for range runs {
		if _, _, err := readFrame(bytes.NewReader(head), controlLimit); err == nil {
			t.Fatal("readFrame(a header without a body) = nil, want an error")
		}
	}
	runtime.ReadMemStats(&after)
	if n := (after.TotalAlloc - before.TotalAlloc) / runs; n > 2*wireChunk {
		t.Errorf("readFrame() allocates %d bytes for a body that never arrives, want at most %d", n, 2*wireChunk)
	}
}

// Frames that arrive before a peer is admitted.
func FuzzUnauthenticatedFrames(f *testing.F) {
	f.Add(body(encode(kindHello, hello{
		Cluster: make([]byte, 16), ProtoMin: 1, ProtoMax: 1, Version: "v", Name: "n", Voucher: []byte("v"),
		Class: classControl, Addr: netip.MustParseAddrPort("192.0.2.1:7946"), Boot: 7, Link: make([]byte, 16),
		States: []string{"config"},
	})))
	for _, outside := range []string{"192.0.2.1:7946", "[::ffff:192.0.2.1]:7946", "[fe80::1%eth0]:7946"} {
		f.Add(body(encode(kindHello, hello{
			Cluster: make([]byte, 16),
			Link:    make([]byte, 16),
			Outside: netip.MustParseAddrPort(outside),
			Apart:   true,
		})))
	}
	f.Add(body(encode(kindRefuse, refusal{
		Code: refusedPolicy, Text: "because", Hint: "do this", Cause: []byte("cause"),
		Original: netip.MustParseAddrPort("192.0.2.1:7946"), Voucher: []byte("v"),
	})))
	f.Add(body(encode(kindProof, joinHello{ProtoMin: 1, ProtoMax: 1, Name: "n", Version: "v", Proof: make([]byte, 32)})))
	f.Add(body(encode(kindProof, joinHello{
		ProtoMin: 1, ProtoMax: 1, Proof: make([]byte, 32), Kind: CredentialToken, ID: []byte("claims"), Time: 1,
	})))
	f.Add(body(encode(kindProof, joinProof{make([]byte, 32)})))
	f.Add(body(encode(kindAccept, acceptBody{[]byte("w")})))
	f.Add([]byte{0xa1, 0x01, 0x5b, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff}) // a string without end
	f.Add(bytes.Repeat([]byte{0x81}, 100))                                          // nested
	f.Fuzz(func(t *testing.T, b []byte) {
		if h, err := parseHello(b); err == nil {
			wantLength(t, "hello.Cluster", h.Cluster, 16)
			wantLength(t, "hello.Link", h.Link, 16)
			wantMaxLength(t, "hello.Name", h.Name, maxNameLen)
			wantMaxLength(t, "hello.Voucher", h.Voucher, maxVoucher)
			if a := h.Addr.Addr(); a != a.Unmap().WithZone("") {
				t.Fatalf("parseHello(%x).Addr = %v, want an address without a zone or a mapping", b, a)
			}
			if a := h.Outside.Addr(); a != a.Unmap().WithZone("") {
				t.Fatalf("parseHello(%x).Outside = %v, want an address without a zone or a mapping", b, a)
			}
			again, err := parseHello(body(encode(kindHello, h)))
			if err != nil {
				t.Fatalf("parseHello(encode(%+v)) = %v, want nil", h, err)
			}
			if again.Boot != h.Boot || again.Addr != h.Addr {
				t.Fatalf("parseHello(encode()) has boot %d at %v, want %d at %v", again.Boot, again.Addr, h.Boot, h.Addr)
			}
		}
		if q, err := parseQuestion(b, 8); err == nil {
			wantMaxLength(t, "question.Data", q, 8)
		}
		err := parseRefusal(b)
		if err == nil {
			t.Fatal("parseRefusal() = nil, want an error in any case")
		}
		if refused, ok := errors.AsType[*RefusedError](err); ok {
			const textOfCode = 100 // bytes that the text of the refusal's code may add
			wantMaxLength(t, "a refusal's reason and hint", refused.Reason+refused.Hint, 2*maxReason+textOfCode)
		}
		if h, err := parseJoinHello(b); err == nil {
			wantLength(t, "joinHello.Proof", h.Proof, 32)
			wantMaxLength(t, "joinHello.Name", h.Name, maxNameLen)
			wantMaxLength(t, "joinHello.Kind", h.Kind, maxNameLen)
			wantMaxLength(t, "joinHello.ID", h.ID, maxCredential)
		}
		if p, err := parseJoinProof(b); err == nil {
			wantLength(t, "joinProof.Proof", p.Proof, 32)
		}
		if w, err := parseAcceptBody(b); err == nil {
			wantMaxLength(t, "acceptBody.Data", w.Data, maxAccept)
		}
	})
}

// Frames from members.
func FuzzMembersFrames(f *testing.F) {
	f.Add(body(encode(kindHeartbeat, heartbeat{Seq: 1, Payload: []byte("p"), Echo: 3, Held: 4})))
	f.Add(body(encode(kindWitnessQuery, witnessQuery{make([]byte, 16)})))
	f.Add(body(encode(kindWitnessReply, witnessReply{make([]byte, 16), true})))
	f.Add(body(encode(kindNeighbors, neighbors{joinIDs([]gateway.ID{{1}, {2}}), joinIDs([]gateway.ID{{3}}), nil})))
	f.Add(body(encode(kindReport, syncReport{"config", hashOf(nil), make([]byte, 32), make([]byte, 16)})))
	f.Add(body(encode(kindReceipt, receipt{"sessions", 2})))
	f.Add(body(encode(kindCall, message{"kind", []byte("p"), 9})))
	f.Add(body(encode(kindAnswer, answer{9, outcomeError, []byte("text")})))
	f.Add(body(encode(kindDigest, digest{Name: "config", Have: []byte("d"), Want: true, Ack: true, Ask: true})))
	f.Add(body(encode(kindPart, part{"config", []byte("data")})))
	f.Add(body(encode(kindEnd, end{"config", true, hashOf(nil)})))
	f.Fuzz(func(t *testing.T, b []byte) {
		m := &Mesh{peers: map[gateway.ID]*peer{}}
		l := &link{mesh: m, calls: map[uint64]chan answer{}, out: make(chan []byte, 4)}
		_ = m.onWitnessQuery(l, b)
		_ = m.onWitnessReply(l, b)
		_ = m.onHeartbeat(l, b)
		_ = l.onAnswer(b)
		_ = m.onNeighbors(l, b)
		_, _ = parseRelayTo(b)
		x := &syncConn{link: l, states: []*stateSync{{replica: newReplica("config", fixedState{})}}}
		_ = x.onDigest(b)
		_ = x.onReceipt(b)
		_ = x.onReport(b)
		if q, err := parseMessage(b); err == nil {
			wantMaxLength(t, "message.Kind", q.Kind, maxNameLen)
			wantMaxLength(t, "message.Payload", q.Payload, MaxMessage)
		}
		if d, err := parseDigest(b); err == nil {
			wantMaxLength(t, "digest.Name", d.Name, maxNameLen)
			wantMaxLength(t, "digest.Have", d.Have, maxDigest)
		}
		if p, err := parsePart(b); err == nil {
			wantMaxLength(t, "part.Name", p.Name, maxNameLen)
			wantMaxLength(t, "part.Data", p.Data, maxPart)
		}
		if e, err := parseEnd(b); err == nil {
			wantMaxLength(t, "end.Name", e.Name, maxNameLen)
		}
	})
}

func FuzzParseNodeName(f *testing.F) {
	f.Add(nodeName(gateway.ID{1, 2}, 3))
	f.Add("g1")
	f.Fuzz(func(t *testing.T, s string) {
		if id, boot, ok := parseNodeName(s); ok && nodeName(id, boot) != s {
			t.Fatalf("parseNodeName accepts %q, want only the canonical %q", s, nodeName(id, boot))
		}
	})
}

// Whoever repeats a beacon on the LAN is dialed, and doctor prints what it answers.
func TestRefusalIsOnePrintableLine(t *testing.T) {
	const text = "no\x1b[2J\nhint: é"
	const want = "no?[2J hint: é"
	err := parseRefusal(body(encode(kindRefuse, refusal{Code: refusedPolicy, Text: text, Hint: text})))
	refused, ok := errors.AsType[*RefusedError](err)
	if !ok {
		t.Fatalf("parseRefusal() = %v, want a *RefusedError", err)
	}
	if refused.Reason != want {
		t.Errorf("Reason = %q, want %q", refused.Reason, want)
	}
	if refused.Hint != want {
		t.Errorf("Hint = %q, want %q", refused.Hint, want)
	}
}
