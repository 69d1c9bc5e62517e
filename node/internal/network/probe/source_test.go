package probe

import (
	"context"
	"encoding/binary"
	"errors"
	"net/netip"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/fxamacker/cbor/v2"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/node/internal/peers"
	"gatemesh/vpn"
	"gatemesh/vpn/packet"
)

// historyAfter plays one event for each minute: an answer (+), a miss (-), or another holder at which the NAT address
// works (w) or fails (f).
func historyAfter(events string, mayGiveUp bool) (h SourceHistory) {
	now := time.Now()
	for _, e := range events {
		switch now = now.Add(time.Minute); e {
		case '+':
			h = h.afterProbe(nil, now, mayGiveUp)
		case '-':
			h = h.afterProbe(errors.New("no answer"), now, mayGiveUp)
		default:
			h = h.whileNotHolder(e == 'w', now)
		}
	}
	return h
}

func TestSourceHistory(t *testing.T) {
	failed, long := strings.Repeat("-", sourceRules.missesToFail), strings.Repeat("w", int(natPenalty/time.Minute))
	for _, c := range []struct {
		name, events  string
		hook, givesUp bool
		want          peers.ProbeState
	}{
		{"works", "+", false, false, peers.ProbeAnswered},
		{"three misses", "---", false, false, peers.ProbeDoubtful},
		{"a failover of the next hop", "+----", false, false, peers.ProbeDoubtful},
		{"has never worked here", failed, false, true, peers.ProbeFailing},
		{"has worked here", "+" + failed, false, false, peers.ProbeFailing},
		{"has worked here in an earlier term", "+w" + failed, false, true, peers.ProbeFailing},
		{"a slow hook", failed, true, false, peers.ProbeFailing},
		{"a slow hook, and a new holder", failed + "f", true, false, peers.NoProbe},
		{"repaired", failed + "+++", false, false, peers.ProbeAnswered},
		{"works nowhere", failed + strings.Repeat("f", 100), false, true, peers.ProbeFailing},
		{"has worked elsewhere briefly", failed + long + "f" + long, false, true, peers.ProbeFailing},
		{"has worked elsewhere for long", failed + long + "w", false, false, peers.NoProbe},
	} {
		if h := historyAfter(c.events, !c.hook); h.State != c.want || h.GivesUp != c.givesUp {
			t.Errorf("%s: state %q and givesUp %t, want %q and %t", c.name, h.State, h.GivesUp, c.want, c.givesUp)
		}
	}
}

// routedLAN is gateways 1 and 2 as the exits of a routed network, and gateway 3. It is also their mesh.
type routedLAN struct {
	probers map[gateway.ID]*PoolProber
	written [][]byte // to any TUN
}

func newRoutedLAN(to netip.AddrPort) *routedLAN {
	l := &routedLAN{probers: map[gateway.ID]*PoolProber{}}
	for _, id := range []gateway.ID{{1}, {2}, {3}} {
		write := func(b []byte) { l.written = append(l.written, b) }
		l.probers[id] = NewPoolProber(PoolProberConfig{Self: id, Mesh: l, Write: write})
		l.probers[id].Follow([]model.Network{{Routed: true, Probe: to, Via: []gateway.ID{{1}, {2}}}})
	}
	return l
}

func (l *routedLAN) Send(to gateway.ID, _ string, payload []byte) error {
	var id uint32
	if err := cbor.Unmarshal(payload, &id); err != nil {
		return err
	}
	return l.probers[to].OnAnswered(gateway.ID{}, id)
}

// answerTo returns the answer of a host with the given address to a probe, without valid checksums.
func answerTo(probe []byte, host netip.Addr) []byte {
	_, src, _, _ := packet.ParseIP(probe)
	header := packet.ByFamily(src, packet.IPv4Header, packet.IPv6Header)
	request := probe[header:]
	if len(probe) == vpn.MinEchoSize {
		b := packet.EchoRequest(host, src, binary.BigEndian.Uint32(request[4:]), len(probe), 0)
		b[header] = packet.EchoReplyOf(src)
		return b
	}
	from := netip.AddrPortFrom(host, binary.BigEndian.Uint16(request[2:]))
	b := packet.SYN(from, netip.AddrPortFrom(src, binary.BigEndian.Uint16(request)), 7)
	binary.BigEndian.PutUint32(b[header+8:], binary.BigEndian.Uint32(request[4:])+1)
	b[header+13] |= 0x10 // ACK
	return b
}

func TestPoolProbeIsAnsweredThroughAnyGateway(t *testing.T) {
	for target, source := range map[string]string{
		"10.99.0.5:0": "100.64.0.0", "10.99.0.5:443": "100.64.0.0", "[fd99::5]:0": "fd00::2", "[fd99::5]:443": "fd00::2",
	} {
		to, from := netip.MustParseAddrPort(target), netip.MustParseAddr(source)
		for _, nextHop := range []gateway.ID{{1}, {2}, {3}} {
			for host, want := range map[netip.Addr]bool{to.Addr(): true, to.Addr().Next(): false} {
				synctest.Test(t, func(t *testing.T) {
					l, result := newRoutedLAN(to), make(chan error)
					ctx, cancel := context.WithTimeout(t.Context(), time.Second)
					defer cancel()
					go func() { result <- l.probers[gateway.ID{1}].Probe(ctx, from, to) }()
					synctest.Wait()
					taken := l.probers[nextHop].Take(answerTo(l.written[0], host))
					err, wasReset := <-result, len(l.written) > 1
					if taken != want || (err == nil) != want || wasReset != (want && to.Port() != 0) {
						t.Errorf("probe of %s, answer of %s at gateway %d: taken %t, reset %t, error %v",
							to, host, nextHop[0], taken, wasReset, err)
					}
				})
			}
		}
	}
}

func TestPoolProberLeavesOtherPackets(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		to, device := netip.MustParseAddrPort("10.99.0.5:0"), netip.MustParseAddr("100.64.0.9")
		p := newRoutedLAN(to).probers[gateway.ID{3}]
		reply := func(id uint32) []byte {
			return answerTo(packet.EchoRequest(device, to.Addr(), id, vpn.MinEchoSize, 0), to.Addr())
		}
		if p.Take(reply(9<<24)) || p.Take(packet.EchoRequest(to.Addr(), device, 1<<24, vpn.MinEchoSize, 0)) {
			t.Error("a reply for a device, or a request, counts as an answer")
		}
		taken := 0
		for range 2 * maxProbeAnswers {
			if p.Take(reply(1 << 24)) {
				taken++
			}
		}
		if taken != maxProbeAnswers {
			t.Errorf("%d answers of a flood are passed on", taken)
		}
	})
}
