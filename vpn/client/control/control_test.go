package control

import (
	"context"
	"errors"
	"net/netip"
	"reflect"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

var sources = []netip.Addr{netip.MustParseAddr("100.64.0.2"), netip.MustParseAddr("fd00::2")}

func exampleConfig(routes int) Config {
	c := Config{
		Name:       "laptop",
		ClusterKey: [32]byte{1},
		Addresses:  []netip.Prefix{netip.MustParsePrefix("100.64.0.2/32")},
		Gateways: []Gateway{
			{Name: "a", Endpoint: "192.0.2.1:51820", PublicKey: [32]byte{2}, Backup: true, TCP: "192.0.2.1:443"},
			{Name: "b", Endpoint: "[2001:db8::1]:51820"},
		},
		Preferred: "vpn.example.org:51820",
		DNS:       sources,
		Domains:   []string{"~example.org"},
		InsideDNS: true,
		MTU:       1420,
		Networks:  []netip.Prefix{netip.MustParsePrefix("fd20::/48")},
	}
	for i := range routes {
		c.Routes = append(c.Routes, netip.PrefixFrom(netip.AddrFrom4([4]byte{10, byte(i >> 8), byte(i), 0}), 24))
	}
	return c
}

func mustEncode(tb testing.TB, c Config) Encoded {
	tb.Helper()
	e, err := Encode(c)
	if err != nil {
		tb.Fatal(err)
	}
	return e
}

// testServer answers its client at once.
type testServer struct {
	*Client
	mu       sync.Mutex // guards the fields below
	config   Encoded
	requests []Request
	largest  int                      // the size of the largest answer
	alter    func(answer []byte) bool // false: the answer is lost
}

func newTestServer(t *testing.T, cfg ClientConfig, c Config) *testServer {
	s := &testServer{config: mustEncode(t, c), alter: func([]byte) bool { return true }}
	cfg.Send = func(packet []byte) {
		s.mu.Lock()
		defer s.mu.Unlock()
		r, ok := ParseRequest(packet)
		if !ok {
			t.Errorf("malformed request %x", packet)
		}
		answer := r.AppendAnswer(nil, "a", s.config)
		s.requests = append(s.requests, r)
		s.largest = max(s.largest, len(answer))
		if s.alter(answer) {
			s.Receive(answer)
		}
	}
	s.Client = NewClient(cfg)
	return s
}

func TestPingIsPaddedBothWays(t *testing.T) {
	for _, source := range sources {
		s := newTestServer(t, ClientConfig{Source: source}, exampleConfig(1))
		for _, size := range []int{577, 1420} {
			pong, err := s.Ping(t.Context(), size)
			if err != nil {
				t.Fatalf("Ping(%d) from %v: %v", size, source, err)
			}
			if sent := s.requests[len(s.requests)-1].size; sent != size || s.largest != size {
				t.Errorf("Ping(%d) sent %d bytes and received %d, want %[1]d for both", size, sent, s.largest)
			}
			if pong.Gateway != "a" || pong.Version != s.config.Version() {
				t.Errorf("Ping(%d) = %+v, want gateway a and version %d", size, pong, s.config.Version())
			}
		}
	}
}

func TestFetchSurvivesLossAndChange(t *testing.T) {
	for _, source := range sources {
		synctest.Test(t, func(t *testing.T) {
			report := Report{"1.0", "linux\x1b\n", strings.Repeat("ä", 40), "", "", "0123456789"}
			s := newTestServer(t, ClientConfig{Source: source, Report: report}, exampleConfig(3000))
			want := exampleConfig(1000)
			// Every third answer is lost, and the configuration changes at the 20th request.
			s.alter = func([]byte) bool {
				if len(s.requests) == 20 {
					s.config = mustEncode(t, want)
				}
				return len(s.requests)%3 != 1
			}
			got, err := s.Fetch(t.Context(), "gw1", strings.Repeat("x", 999), nil)
			want.Version = s.config.Version()
			if err != nil || !reflect.DeepEqual(got, want) {
				t.Fatalf("Fetch returns %d routes, %v; want the new configuration with 1000", len(got.Routes), err)
			}
			if s.largest > minMTU {
				t.Errorf("a chunk has %d bytes, want at most %d", s.largest, minMTU)
			}
			wantReport := Report{ // cut to the limits, and without control characters
				Version:  "1.0",
				OS:       "linux",
				Hostname: strings.Repeat("ä", 32),
				Assigned: "gw1",
				Degraded: strings.Repeat("x", maxDegraded),
				FileKey:  "01234567",
			}
			if got := *s.requests[0].Report; got != wantReport {
				t.Errorf("the gateway gets the report %q, want %q", got, wantReport)
			}
			if last := s.requests[len(s.requests)-1]; last.Has != want.Version {
				t.Errorf("the last request acknowledges version %d, want %d", last.Has, want.Version)
			}
		})
	}
}

func TestFetchRefusesBadAnswers(t *testing.T) {
	const payload = ipv4Header + udpHeader
	for want, alter := range map[string]func([]byte) bool{
		"another version": func(b []byte) bool { b[payload]++; return true },
		"too large":       func(b []byte) bool { b[payload+14] = 0xff; return true },
		"does not match":  func(b []byte) bool { b[len(b)-1]++; return true },
		"no answer":       func([]byte) bool { return false },
	} {
		synctest.Test(t, func(t *testing.T) {
			s := newTestServer(t, ClientConfig{Source: sources[0]}, exampleConfig(1))
			s.alter = alter
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			_, err := s.Fetch(ctx, "", "", nil)
			if err == nil || !strings.Contains(err.Error(), want) {
				t.Errorf("Fetch = %v, want an error with %q", err, want)
			}
			if wantProtocol := want == "another version"; errors.Is(err, ErrProtocol) != wantProtocol {
				t.Errorf("Fetch = %v, want ErrProtocol: %t", err, wantProtocol)
			}
		})
	}
}

func TestOnlyTheServerPushes(t *testing.T) {
	changes := 0
	s := newTestServer(t, ClientConfig{Source: sources[0], Changed: func() { changes++ }}, exampleConfig(1))
	c, _ := s.Fetch(t.Context(), "", "", nil)
	if !s.Receive(Push(sources[0], c.Version)) || changes != 0 {
		t.Error("the client's own version counts as a change")
	}
	other := message{kind: kindPush, version: 7}.appendPacket(nil, netip.MustParseAddr("100.64.0.3"), sources[0], 0)
	if s.Receive(other) || changes != 0 {
		t.Error("the client took a push from another source")
	}
	if s.Receive(nil) || changes != 0 {
		t.Error("the client took an empty packet")
	}
	s.Receive(Push(sources[1], 7))
	s.Receive(Push(sources[0], 0))
	if changes != 2 {
		t.Errorf("pushes of another version and of version 0 caused %d calls of Changed, want 2", changes)
	}
}

// A host behind a masquerading device has the device's address, but its packets have passed a router.
func TestForwardedRequestIsRefused(t *testing.T) {
	for i, offset := range []int{8, 7} { // of the hop limit
		packet := message{kind: kindPing}.appendPacket(nil, sources[i], serverFor(sources[i]), 0)
		for _, limit := range []byte{255, 254} {
			packet[offset] = limit
			if _, ok := ParseRequest(packet); ok != (limit == 255) {
				t.Errorf("ParseRequest from %s with hop limit %d = %v, want true only for 255", sources[i], limit, ok)
			}
		}
	}
}

func TestValidate(t *testing.T) {
	for name, change := range map[string]func(*Config){
		"escape sequence in the name": func(c *Config) { c.Name = "a\x1b[2J" },
		"no cluster key":              func(c *Config) { c.ClusterKey = [32]byte{} },
		"no address":                  func(c *Config) { c.Addresses = nil },
		"line feed in a host name":    func(c *Config) { c.Gateways[0].Endpoint = "a\nb:1" },
		"line feed in a zone":         func(c *Config) { c.Gateways[0].Endpoint = "[fe80::1%a\nb]:1" },
		"backup without a key":        func(c *Config) { c.Gateways[1].Backup = true },
		"preferred without a port":    func(c *Config) { c.Preferred = "vpn.example.org" },
		"zero route":                  func(c *Config) { c.Routes[0] = netip.Prefix{} },
		"resolver with a zone":        func(c *Config) { c.DNS = []netip.Addr{sources[1].WithZone("eth0")} },
		"line feed in a domain":       func(c *Config) { c.Domains[0] = "example.org\n" },
		"MTU too small":               func(c *Config) { c.MTU = 100 },
		"zero network":                func(c *Config) { c.Networks[0] = netip.Prefix{} },
		"zero claimed network":        func(c *Config) { c.Claimed = []netip.Prefix{{}} },
	} {
		t.Run(name, func(t *testing.T) {
			c := exampleConfig(1)
			change(&c)
			if c.Validate() == nil {
				t.Error("Validate() = nil, want an error")
			}
		})
	}
}

func FuzzPacket(f *testing.F) {
	for _, source := range sources {
		f.Add(message{kind: kindPing}.appendPacket(nil, source, serverFor(source), 100))
		f.Add(message{kind: kindFetch, body: Report{"1", "linux", "h", "gw1", "no DNS", ""}.encode()}.appendPacket(nil, source, serverFor(source), 0))
		f.Add(message{kind: kindFetch, position: 1 << 31}.appendPacket(nil, source, serverFor(source), 0))
		f.Add(Push(source, 1))
	}
	config := mustEncode(f, exampleConfig(200))
	f.Fuzz(func(t *testing.T, packet []byte) {
		NewClient(ClientConfig{}).Receive(packet)
		r, ok := ParseRequest(packet)
		if !ok {
			return
		}
		if m, _, ok := parsePacket(r.AppendAnswer(nil, "a", config)); !ok || m.id != r.id {
			t.Errorf("the answer to %+v is malformed", r)
		}
		if r.Report != nil && !isText(r.Report.Version+r.Report.OS+r.Report.Hostname, 3*maxReportField) {
			t.Errorf("ParseRequest accepts the report %q, want only short printable text", *r.Report)
		}
	})
}

func FuzzConfig(f *testing.F) {
	f.Add(mustEncode(f, exampleConfig(2)).data)
	f.Fuzz(func(t *testing.T, data []byte) {
		c, err := Encoded{versionOf(data), data, nil}.decode()
		if err != nil {
			return
		}
		if again, err := mustEncode(t, c).decode(); err != nil {
			t.Errorf("decode of the encoding of %+v: %v", c, err)
		} else if again.Name != c.Name || len(again.Routes) != len(c.Routes) {
			t.Errorf("decode of the encoding = %+v, want %+v", again, c)
		}
	})
}
