package vpn

import (
	"bytes"
	"errors"
	"net/netip"
	"slices"
	"testing"

	"golang.zx2c4.com/wireguard/conn"

	"gatemesh/vpn/vpntest"
)

var (
	partnerAddr = &vpntest.Endpoint{AddrPort: netip.MustParseAddrPort("192.0.2.2:51820")}
	proxiedAddr = &vpntest.Endpoint{AddrPort: netip.MustParseAddrPort("203.0.113.7:7")}
	testChannel = Channel{Device: Key{7}, Addr: proxiedAddr.AddrPort, Partner: PartnerID{2}, AtProxy: true}
)

const testNumber = 0xabcdef

// idleProxy is an idle engine with testChannel in use. It is also the engine's bind, and records the sent datagrams.
type idleProxy struct {
	conn.Bind
	engine *Engine
	sent   []vpntest.Datagram
}

func newIdleProxy(tb testing.TB) *idleProxy {
	e := newStoppedEngine(tb)
	e.Probe(testChannel.Partner, partnerAddr.AddrPort, netip.Addr{})
	p := &idleProxy{Bind: e.cfg.Bind, engine: e}
	e.cfg.Bind = p
	p.open(tb, testChannel, testNumber)
	e.ReviewChannels(func(Channel) bool { return true })
	return p
}

func (p *idleProxy) open(tb testing.TB, c Channel, number uint32) {
	tb.Helper()
	if _, err := p.engine.OpenChannel(c, number); err != nil {
		tb.Fatal(err)
	}
}

func (p *idleProxy) Send(messages [][]byte, to conn.Endpoint) error {
	for _, m := range messages {
		p.sent = append(p.sent, vpntest.Datagram{To: addrPort(to), Payload: bytes.Clone(m)})
	}
	return nil
}

// hear passes a datagram to the engine, and returns the datagrams that the engine then sends.
func (p *idleProxy) hear(m []byte, from conn.Endpoint) []vpntest.Datagram {
	p.sent = nil
	r := &receiver{engine: p.engine}
	r.datagram(bytes.Clone(m), len(m), from, p.engine.now())
	r.flush(p.engine.now())
	return p.sent
}

// passes reports whether a message of the device reaches the serving gateway intact.
func (p *idleProxy) passes(m []byte) bool {
	return slices.ContainsFunc(p.hear(m, proxiedAddr), func(d vpntest.Datagram) bool {
		return d.To == partnerAddr.AddrPort && le.Uint32(d.Payload) == testNumber<<8|toServing|uint32(m[0]) && bytes.Equal(d.Payload[4:], m[4:])
	})
}

func TestProxyPassesWhatIsNotItsOwn(t *testing.T) {
	p := newIdleProxy(t)
	_, far := addSession(t, p.engine, innerOfVictim)
	own, _ := far.sealer.seal(make([]byte, 64), 32)
	if p.passes(own) || p.engine.Stats().RxPackets != 1 {
		t.Error("a message under the proxy's own keys was not opened there")
	}
	if !p.passes(flip(own, 20)) {
		t.Error("a message was lost because the proxy has its receiver index, too")
	}
	if !p.passes(message(typeCookie, cookieSize)) {
		t.Error("a cookie reply does not reach the serving gateway")
	}
	if p.passes(message(typeInitiation, initiationSize)) {
		t.Error("an initiation is passed to the serving gateway, want it steered")
	}
	if !p.engine.hasPriority(proxiedAddr.AddrPort, p.engine.now()) {
		t.Error("under load a rekey of the device would need a cookie")
	}
}

// Another device initiates under the forged address of a proxied one, and is passed to another gateway.
func TestNewChannelDivertsNothing(t *testing.T) {
	p := newIdleProxy(t)
	p.engine.Probe(PartnerID{3}, netip.MustParseAddrPort("192.0.2.3:51820"), netip.Addr{})
	p.open(t, Channel{Device: Key{8}, Addr: proxiedAddr.AddrPort, Partner: PartnerID{3}, AtProxy: true}, 0)
	if !p.passes(message(typeTransport, 64)) {
		t.Errorf("the proxy has sent %v, want the message at the first serving gateway", p.sent)
	}
	p.engine.ReviewChannels(func(Channel) bool { return true }, Key{8})
	if !p.passes(message(typeTransport, 64)) {
		t.Errorf("with the other device's channel in use, the proxy has sent %v, want the message at the first serving gateway", p.sent)
	}
}

// A device's message changes its route only if it arrives through a channel that was opened for that device.
func TestChannelCarriesOneDevice(t *testing.T) {
	p := newIdleProxy(t)
	device, far := addSession(t, p.engine, innerOfVictim)
	for i, k := range []Key{{8}, device.Key} {
		number := uint32(i + 1)
		p.open(t, Channel{Device: k, Addr: proxiedAddr.AddrPort, Partner: testChannel.Partner}, number)
		m, _ := far.sealer.seal(make([]byte, keepaliveSize), 0)
		le.PutUint32(m, number<<8|toServing|typeTransport)
		p.hear(m, partnerAddr)
		if moved := device.endpoint.Load().via != nil; moved != (k == device.Key) {
			t.Errorf("channel %d has changed the device's route: %v, want %v", number, moved, !moved)
		}
	}
}

func TestChannelBounds(t *testing.T) {
	p := newIdleProxy(t)
	c := testChannel
	for port := range uint16(channelsPerDevice - 1) {
		c.Addr = netip.AddrPortFrom(c.Addr.Addr(), 100+port)
		p.open(t, c, 0)
	}
	c.Addr = intruder.AddrPort
	for number, want := range map[uint32]error{0: errChannels, testNumber: errChannelNumber, 1 << 24: errChannelNumber} {
		if _, err := p.engine.OpenChannel(c, number); !errors.Is(err, want) {
			t.Errorf("OpenChannel with the number %#x = %v, want %v", number, err, want)
		}
	}
	if number, err := p.engine.OpenChannel(testChannel, 0); number != testNumber {
		t.Errorf("OpenChannel of an open channel = %#x, %v; want its number %#x", number, err, testNumber)
	}
}

func TestProxyDoesNotAllocate(t *testing.T) {
	e := newIdleProxy(t).engine
	discardEdges(e)
	r := &receiver{engine: e}
	up, down := message(typeTransport, 1000), make([]byte, 1000)
	n := testing.AllocsPerRun(100, func() {
		le.PutUint32(down, testNumber<<8|toProxy|typeTransport)
		r.datagram(up, len(up), proxiedAddr, e.now())
		r.datagram(down, len(down), partnerAddr, e.now())
		r.flush(e.now())
	})
	if n != 0 {
		t.Errorf("passing two messages makes %v allocations, want 0", n)
	}
	if s := e.Stats(); s.PassedToGateways < 100 || s.PassedToDevices < 100 {
		t.Errorf("%d messages were passed to the serving gateway and %d to the device, want at least 100 each", s.PassedToGateways, s.PassedToDevices)
	}
}

// FuzzProxy checks that a proxy is no reflector: it sends nothing for a stranger, and never more than it has received.
func FuzzProxy(f *testing.F) {
	p := newIdleProxy(f)
	p.hear(message(typeProbe, keepaliveSize), partnerAddr) // the first one is also returned
	for _, header := range []uint32{typeProbe, typeProbeAnswer, typeTransport, testNumber<<8 | toProxy | typeTransport, 1<<8 | toProxy | typeTransport} {
		f.Add(message(header, keepaliveSize))
	}
	f.Fuzz(func(t *testing.T, m []byte) {
		if sent := p.hear(m, intruder); len(sent) > 0 {
			t.Errorf("for a stranger's datagram the proxy has sent %v, want nothing", sent)
		}
		for _, from := range []conn.Endpoint{partnerAddr, proxiedAddr} {
			for i, d := range p.hear(m, from) {
				down := d.To == proxiedAddr.AddrPort && from == partnerAddr && le.Uint32(m)>>8 == testNumber && messageType(d.Payload) != 0
				if i > 0 || len(d.Payload) != len(m) {
					t.Errorf("for %d bytes from %v, datagram %d has %d bytes; want one datagram of the same size", len(m), from, i, len(d.Payload))
				}
				if !down && d.To != partnerAddr.AddrPort {
					t.Errorf("a datagram from %v is sent to %v, want only to the partner", from, d.To)
				}
			}
		}
		if p.engine.Reaches(testChannel.Partner) {
			t.Error("an answer without the token counts")
		}
	})
}
