package mesh

import (
	"crypto/ed25519"
	"errors"
	"log/slog"
	"strings"
	"testing"
	"time"
)

func TestCommonVersion(t *testing.T) {
	for _, x := range []struct {
		oldest, newest, version uint
		ok                      bool
		text                    string
	}{
		{protoMin, protoMax, protoMax, true, ""},
		{protoMin, protoMax + 3, protoMax, true, ""},
		{0, protoMin, protoMin, true, ""},
		{protoMax + 1, protoMax + 2, 0, false, "too new: you support protocol version 8 to 9, the other side 7"},
		{6, 6, 0, false, "too old: you support protocol version 6, the other side 7"},
	} {
		version, ok := commonVersion(x.oldest, x.newest)
		if ok != x.ok || (ok && version != x.version) {
			t.Errorf("%d to %d: %d, %v", x.oldest, x.newest, version, ok)
		}
		if text := versionMismatch(x.oldest, x.newest); !ok && protoMax == protoMin && !strings.Contains(text, x.text) {
			t.Errorf("%d to %d: %s", x.oldest, x.newest, text)
		}
	}
}

// A peer without a common version is told both ranges, on a link and when it joins. The refusal is
// remembered.
func TestForeignVersion(t *testing.T) {
	newKey := func() ed25519.PrivateKey {
		_, key, err := ed25519.GenerateKey(nil)
		if err != nil {
			t.Fatal(err)
		}
		return key
	}
	m, err := New(Config{Key: newKey(), Listen: "127.0.0.1:0", Log: slog.New(slog.DiscardHandler)})
	if err != nil {
		t.Fatal(err)
	}
	go func() { _ = m.Run(t.Context()) }()
	defer m.Close()
	self, err := newIdentity(newKey())
	if err != nil {
		t.Fatal(err)
	}
	for proto, first := range map[string][]byte{
		protoLink: encode(kindHello, hello{
			Cluster: make([]byte, 16), Link: make([]byte, 16), ProtoMin: 70, ProtoMax: 80, Class: classControl, Addr: m.addr,
		}),
		protoJoin: encode(kindProof, joinHello{ProtoMin: 70, ProtoMax: 80, Proof: make([]byte, 32)}),
	} {
		raw, err := System.Dial(t.Context(), m.addr)
		if err != nil {
			t.Fatal(err)
		}
		w, err := self.handshake(t.Context(), raw, true, proto)
		if err != nil {
			t.Fatal(err)
		}
		if err := w.write(handshakeTimeout, first); err != nil {
			t.Fatal(err)
		}
		k, body, err := w.read(helloLimit, handshakeTimeout)
		if err != nil || k != kindRefuse {
			t.Fatalf("%s: kind %d, %v", proto, k, err)
		}
		w.close()
		var no *RefusedError
		if err := parseRefusal(body); !errors.As(err, &no) || !no.VersionMismatch() ||
			!strings.Contains(no.Reason, "too new: you support protocol version 70 to 80") {
			t.Errorf("%s: %v", proto, err)
		}
	}
	for len(m.Refusals()) == 0 {
		time.Sleep(time.Millisecond)
	}
	if r := m.Refusals()[0]; !r.ByUs || r.ID != self.id || !strings.Contains(r.Reason,
		"the peer supports protocol version 70 to 80") {
		t.Errorf("%+v", r)
	}
}
