package noise

import (
	"bytes"
	"net/netip"
	"testing"
	"time"

	"golang.zx2c4.com/wireguard/device"
)

const slotLength = cookieSlot * time.Second

// provenInitiation lets wireguard-go answer the gateway's cookie reply. It returns an initiation whose mac2 is valid for
// the given source and time.
func provenInitiation(t *testing.T, p *pair, from netip.AddrPort, now time.Time) []byte {
	t.Helper()
	var generator device.CookieGenerator
	generator.Init(p.gateway.Public)
	cookies := NewCookies(p.gateway)

	first, _ := p.initiate(t)
	generator.AddMacs(first[:])
	if !p.gateway.CheckMAC1(first[:]) {
		t.Fatal("CheckMAC1 refuses the mac1 of wireguard-go")
	}
	if cookies.CheckMAC2(first[:], from, now) {
		t.Fatal("CheckMAC2 accepts an initiation without a cookie")
	}

	reply := cookies.Reply(first[:], from, now)
	if want := append([]byte{TypeCookieReply, 0, 0, 0}, first[4:8]...); !bytes.HasPrefix(reply[:], want) {
		t.Fatalf("Reply = %x, want the header %x", reply, want)
	}
	message := device.MessageCookieReply{Nonce: [24]byte(reply[8:]), Cookie: [32]byte(reply[32:])}
	if !generator.ConsumeReply(&message) {
		t.Fatal("wireguard-go refuses the cookie reply")
	}

	second, _ := p.initiate(t)
	generator.AddMacs(second[:])
	return second[:]
}

// A cookie is valid at each gateway of the cluster, also if the clocks differ, but only for one source and a short time.
func TestCookieOfOursIsTaken(t *testing.T) {
	const source = "203.0.113.1:9"
	p := newPair(t)
	now := time.Unix(1_800_000_000, 0)
	m := provenInitiation(t, p, netip.MustParseAddrPort(source), now)

	// The rows share one gateway, whose clock therefore jumps back and forth.
	cookies := NewCookies(p.gateway)
	for _, tt := range []struct {
		name   string
		source string
		skew   time.Duration
		want   bool
	}{
		{"the same time", source, 0, true},
		{"30 s later", source, 30 * time.Second, true},
		{"30 s earlier", source, -30 * time.Second, true},
		{"one slot later", source, slotLength, true},
		{"one slot earlier", source, -slotLength, true},
		{"three slots later", source, 3 * slotLength, false},
		{"three slots earlier", source, -3 * slotLength, false},
		{"the clock has returned", source, 0, true},
		{"another port", "203.0.113.1:10", 0, false},
		{"another address", "203.0.113.2:9", 0, false},
		{"an IPv6 address", "[2001:db8::1]:9", 0, false},
	} {
		t.Run(tt.name, func(t *testing.T) {
			if got := cookies.CheckMAC2(m, netip.MustParseAddrPort(tt.source), now.Add(tt.skew)); got != tt.want {
				t.Errorf("CheckMAC2 = %v, want %v", got, tt.want)
			}
		})
	}

	from := netip.MustParseAddrPort(source)
	if NewCookies(newPair(t).gateway).CheckMAC2(m, from, now) {
		t.Error("a gateway with another key accepts the cookie")
	}
	for i := range m {
		changed := bytes.Clone(m)
		changed[i] ^= 1
		if cookies.CheckMAC2(changed, from, now) {
			t.Errorf("CheckMAC2 accepts an initiation with byte %d changed", i)
		}
	}
}

func TestCookieSecretsDiffer(t *testing.T) {
	c := NewCookies(newPair(t).gateway)
	start := time.Unix(1000*cookieSlot, 0)
	want := cookieSecrets{slot: 1000, before: c.secret(999), current: c.secret(1000), next: c.secret(1001)}
	if want.current == want.before || want.current == want.next {
		t.Error("adjacent slots have the same secret")
	}
	for _, offset := range []time.Duration{0, slotLength - time.Second} {
		if got := *c.secretsAt(start.Add(offset)); got != want {
			t.Errorf("%v into the slot, secretsAt = %x, want %x", offset, got, want)
		}
	}
	if got := c.secretsAt(start.Add(slotLength)).current; got != want.next {
		t.Errorf("in the next slot, the current secret is %x, want %x", got, want.next)
	}
}
