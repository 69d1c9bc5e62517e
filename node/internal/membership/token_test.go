package membership

import (
	"bytes"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/fxamacker/cbor/v2"
	"pgregory.net/rapid"

	"gatemesh/cluster"
	"gatemesh/internal/gateway"
	"gatemesh/internal/testenv/seeded"
)

func drawPayload(t *rapid.T) tokenPayload {
	bytesOf := func(name string, n int) []byte { return rapid.SliceOfN(rapid.Byte(), n, n).Draw(t, name) }
	c := tokenPayload{
		Cluster: bytesOf("cluster", 16),
		ID:      bytesOf("id", 16),
		Expires: rapid.Int64Range(1, 1<<37).Draw(t, "expires"),
		Uses:    rapid.IntRange(1, cluster.MaxUses).Draw(t, "uses"),
		Standby: rapid.Bool().Draw(t, "standby"),
		Host:    rapid.SampledFrom([]string{"", "10.0.0.0/8", "fd00::/8"}).Draw(t, "host"),
	}
	for range rapid.IntRange(1, maxTokenMembers).Draw(t, "members") {
		c.Members = append(c.Members, tokenMember{
			Node: bytesOf("node", 16),
			Addr: rapid.SampledFrom([]string{"192.0.2.1:7946", "[2001:db8::1]:7946", "vpn.example.org:1"}).Draw(t, "addr"),
		})
	}
	return c
}

// The text of a token parses to the same token, and is refused if it is cut short or has one wrong letter.
func TestJoinTokenText(t *testing.T) {
	seeded.Check(t, func(t *rapid.T) {
		key := NewClusterKey()
		made, err := newJoinToken(key, drawPayload(t))
		if err != nil {
			t.Fatal(err)
		}
		text := made.String()
		if rapid.Bool().Draw(t, "upper case") {
			text = " " + strings.ToUpper(text) + "\n"
		}
		got, err := ParseJoinToken(text)
		if err != nil || got.String() != made.String() {
			t.Fatalf("ParseJoinToken(%q) = %s, %v; want the same token", text, got, err)
		}
		if want := tokenSecret(key, got.encoded); got.secret != want {
			t.Fatalf("the parsed token has the secret %x, want %x", got.secret, want)
		}
		if want := keyName(key); !bytes.Equal(got.Key, want) {
			t.Fatalf("the parsed token names the key %x, want %x", got.Key, want)
		}

		text = made.String()
		if _, err := ParseJoinToken(text[:rapid.IntRange(0, len(text)-1).Draw(t, "cut")]); !errors.Is(err, ErrToken) {
			t.Fatalf("ParseJoinToken of a truncated token = %v, want ErrToken", err)
		}
		i := rapid.IntRange(len(tokenPrefix), len(text)-1).Draw(t, "at")
		other := byte('a')
		if text[i] == other {
			other = 'b'
		}
		if _, err := ParseJoinToken(text[:i] + string(other) + text[i+1:]); !errors.Is(err, ErrToken) {
			t.Fatalf("ParseJoinToken with one wrong letter = %v, want ErrToken", err)
		}
	})
}

func TestTokenPayloadOutOfBounds(t *testing.T) {
	good := func() tokenPayload {
		return tokenPayload{
			Cluster: make([]byte, 16), ID: make([]byte, 16), Expires: time.Now().Unix(), Uses: 1,
			Members: []tokenMember{{Node: make([]byte, 16), Addr: "192.0.2.1:7946"}},
		}
	}
	if _, err := newJoinToken(ClusterKey{1}, good()); err != nil {
		t.Fatal(err)
	}
	setAddr := func(addr string) func(*tokenPayload) {
		return func(c *tokenPayload) { c.Members[0].Addr = addr }
	}
	for name, change := range map[string]func(*tokenPayload){
		"short cluster ID":  func(c *tokenPayload) { c.Cluster = c.Cluster[1:] },
		"no ID":             func(c *tokenPayload) { c.ID = nil },
		"no expiry":         func(c *tokenPayload) { c.Expires = 0 },
		"distant expiry":    func(c *tokenPayload) { c.Expires = 1 << 60 },
		"no use":            func(c *tokenPayload) { c.Uses = 0 },
		"too many uses":     func(c *tokenPayload) { c.Uses = cluster.MaxUses + 1 },
		"host is no prefix": func(c *tokenPayload) { c.Host = "10.0.0.1" },
		"no member":         func(c *tokenPayload) { c.Members = nil },
		"too many members":  func(c *tokenPayload) { c.Members = make([]tokenMember, maxTokenMembers+1) },
		"short member ID":   func(c *tokenPayload) { c.Members[0].Node = []byte{1} },
		"no address":        setAddr(""),
		"no port":           setAddr("192.0.2.1"),
		"port too high":     setAddr("192.0.2.1:70000"),
		"port zero":         setAddr("192.0.2.1:0"),
		"no host":           setAddr(":7946"),
		"space in address":  setAddr("a b:7946"),
		"escape in address": setAddr("\x1b[2J:7946"),
		"long address":      setAddr(strings.Repeat("a", 300) + ":7946"),
	} {
		t.Run(name, func(t *testing.T) {
			c := good()
			change(&c)
			if _, err := newJoinToken(ClusterKey{1}, c); !errors.Is(err, errTokenPayload) {
				t.Errorf("newJoinToken = %v, want errTokenPayload", err)
			}
		})
	}
}

func FuzzParseTokenPayload(f *testing.F) {
	made, err := newJoinToken(ClusterKey{1}, tokenPayload{
		Cluster: make([]byte, 16), ID: make([]byte, 16), Expires: 1, Uses: 1, Host: "10.0.0.0/8", Standby: true,
		Members: []tokenMember{{Node: make([]byte, 16), Addr: "192.0.2.1:7946"}},
	})
	if err != nil {
		f.Fatal(err)
	}
	f.Add(made.encoded)
	f.Add([]byte{0xa1, 0x08, 0x9b, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff}) // an array without end
	f.Add(bytes.Repeat([]byte{0x81}, 100))
	f.Fuzz(func(t *testing.T, b []byte) {
		c, err := parseTokenPayload(b)
		if err != nil {
			return
		}
		if len(c.Members) > maxTokenMembers {
			t.Fatalf("the payload has %d members, want at most %d", len(c.Members), maxTokenMembers)
		}
		if want := gateway.ID(c.Members[0].Node); c.issuer() != want {
			t.Fatalf("issuer() = %s, want the first member, %s", c.issuer(), want)
		}
		if got := c.expires().Unix(); got != c.Expires {
			t.Fatalf("expires() = Unix time %d, want %d", got, c.Expires)
		}
		again, err := cbor.Marshal(c)
		if err != nil {
			t.Fatal(err)
		}
		got, err := parseTokenPayload(again)
		if err != nil {
			t.Fatalf("parse the encoding of %+v: %v", c, err)
		}
		if !bytes.Equal(got.ID, c.ID) || len(got.Members) != len(c.Members) {
			t.Fatalf("after a round trip the payload is %+v, want %+v", got, c)
		}
	})
}

func FuzzParseJoinToken(f *testing.F) {
	f.Add("gmt1-aaaa")
	f.Add("gmt1-" + strings.Repeat("a", maxTokenText))
	f.Fuzz(func(t *testing.T, s string) {
		tok, err := ParseJoinToken(s)
		if err == nil && tok.String() != strings.ToLower(strings.TrimSpace(s)) {
			t.Fatalf("ParseJoinToken(%q) = %q, want a token that has this text", s, tok)
		}
	})
}
