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
		name           string
		oldest, newest uint
		want           uint // 0: there is no common version
		text           string
	}{
		{name: "the same versions", oldest: protoMin, newest: protoMax, want: protoMax},
		{name: "also newer versions", oldest: protoMin, newest: protoMax + 3, want: protoMax},
		{name: "also older versions", oldest: 0, newest: protoMin, want: protoMin},
		{name: "too new", oldest: protoMax + 1, newest: protoMax + 2, text: "too new: you support protocol version 9 to 10, the other side 8"},
		{name: "too old", oldest: 7, newest: 7, text: "too old: you support protocol version 7, the other side 8"},
	} {
		t.Run(x.name, func(t *testing.T) {
			got, ok := commonVersion(x.oldest, x.newest)
			if wantOK := x.want != 0; ok != wantOK {
				t.Fatalf("commonVersion(%d, %d) finds a version: %t, want %t", x.oldest, x.newest, ok, wantOK)
			}
			if ok && got != x.want {
				t.Errorf("commonVersion(%d, %d) = %d, want %d", x.oldest, x.newest, got, x.want)
			}
			if ok || protoMax != protoMin { // the texts are not those of a build with the tag nextversion
				return
			}
			if text := versionMismatch(x.oldest, x.newest); !strings.Contains(text, x.text) {
				t.Errorf("versionMismatch(%d, %d) = %q, want %q in it", x.oldest, x.newest, text, x.text)
			}
		})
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
			t.Fatalf("%s: the answer is of kind %d, %v, want a refusal", proto, k, err)
		}
		w.close()
		err = parseRefusal(body)
		if refused, ok := errors.AsType[*RefusedError](err); !ok || !refused.VersionMismatch() {
			t.Errorf("%s: the refusal is %v, want a version mismatch", proto, err)
		} else if want := "too new: you support protocol version 70 to 80"; !strings.Contains(refused.Reason, want) {
			t.Errorf("%s: the reason is %q, want %q in it", proto, refused.Reason, want)
		}
	}
	for len(m.Refusals()) == 0 {
		time.Sleep(time.Millisecond)
	}
	r := m.Refusals()[0]
	if !r.ByUs {
		t.Error("Refusal.ByUs = false, want true")
	}
	if r.ID != self.id {
		t.Errorf("Refusal.ID = %v, want %v", r.ID, self.id)
	}
	if want := "the peer supports protocol version 70 to 80"; !strings.Contains(r.Reason, want) {
		t.Errorf("Refusal.Reason = %q, want %q in it", r.Reason, want)
	}
}

// A peer below the required data format is told that it is suspended, so that it stops serving devices.
func TestOlderFormatIsSuspended(t *testing.T) {
	m := &Mesh{cfg: Config{Version: "0.9.0", RequiredFormat: func() int { return 2 }}}
	for format, want := range map[int]error{0: ErrSuspended, 1: ErrSuspended, 2: nil, 3: nil} {
		err := m.admit(nil, hello{Format: format})
		if !errors.Is(err, want) {
			t.Errorf("admit(a hello with format %d) = %v, want %v", format, err, want)
		}
		if err != nil && !strings.Contains(err.Error(), "update this gateway to version 0.9.0") {
			t.Errorf("admit(a hello with format %d) = %v, want the version to install", format, err)
		}
	}
}
