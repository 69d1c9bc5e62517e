package filter

import (
	"math/bits"
	"net/netip"
	"slices"
	"time"

	"github.com/gaissmai/bart"
)

// Direction says which end of a packet is a device at this gateway, whatever the Policy knows of its address.
type Direction uint8

// A packet between two devices is checked in both directions, each at that device's gateway.
const (
	FromDevice Direction = iota
	ToDevice
	FromNetwork // for Pass and Judge: ToDevice, but denied if the source claims to be a device
)

func (d Direction) opposite() Direction { return d ^ 1 }

// directions is a set of FromDevice and ToDevice.
type directions uint16

func only(d Direction) directions { return 1 << d }

// within reports whether s is not empty, and other has all of it.
func (s directions) within(other directions) bool { return s != 0 && s&^other == 0 }

// Filter is a compiled Policy. Its rules do not change; its methods do not lock, and allocate only to let Flows grow. A nil
// Filter passes all.
type Filter struct {
	memo      memo
	devices   bart.Fast[bool] // what classes says too, but small and fast
	classes   bart.Table[*class]
	nowhere   *class // of an invalid address
	protocols [256]*portRules
	portless  ruleSet // the rules without Ports
	naming    ruleSet // those with Names

	guarded      map[netip.AddrPort]bool
	guardedPorts []uint16

	betweenDevices, withNetworks, noServices bool
}

// class stands for addresses that the policy does not tell apart.
type class struct {
	traits   traits
	from, to ruleSet
	asDevice *class // the class of these addresses if the engine knows them to be a device's
}

type traits uint16

const (
	isDevice traits = 1 << iota
	isPublic
	isRouted
	isInner
	isGuarded // some ports of it are
	isAnyHost
	isLinkLocal
	isMetadata
	isNAT64

	special = isInner | isGuarded | isAnyHost | isLinkLocal | isMetadata | isNAT64
)

// port is a port number, 0 for an echo and for protocols without ports, or one of the following.
type port int32

const (
	noEcho    port = -1 - iota // other ICMP
	somePort                   // is any port of the protocol allowed?
	everyPort                  // are all protocols?
)

const dnsPort = 53

// Reason says what decides about a flow.
type Reason uint8

// The reasons, in the order in which they are tried.
const (
	ByInner     Reason = iota // echo or DNS at Policy.Inner
	ByGuard                   // a guarded port
	ByLinkLocal               // a link-local or loopback destination
	ByRule                    // see Decision.Rule
	ByDevices                 // Policy.BetweenDevices
	ByNetworks                // Policy.WithNetworks
	ByInbound                 // to a device from outside Policy.Routed
)

// Decision is the answer of Explain.
type Decision struct {
	Allowed bool
	Reason  Reason
	Rule    int // index of the first rule that allows it, if that is the Reason
}

// guarded reports whether the destination is closed to answers, too.
func (d Decision) guarded() bool { return d.Reason == ByGuard || d.Reason == ByLinkLocal }

// end is one end of a flow.
type end struct {
	*class
	addr *netip.Addr
}

func (f *Filter) classOf(a netip.Addr) *class {
	if c, ok := f.classes.Lookup(a); ok {
		return c
	}
	return f.nowhere
}

// ends returns the source and the destination of a packet.
func (f *Filter) ends(p *Packet, d Direction) (src, dst end) {
	src, dst = end{f.classOf(p.Src), &p.Src}, end{f.classOf(p.Dst), &p.Dst}
	if d == FromDevice {
		src.class = src.asDevice
	} else {
		dst.class = dst.asDevice
	}
	return src, dst
}

// Explain decides about a new flow as Pass does about its first packet. ICMP means an echo request.
func (f *Filter) Explain(src, dst netip.Addr, protocol uint8, dstPort uint16) Decision {
	if f == nil {
		return Decision{Allowed: true, Reason: ByNetworks}
	}
	if !hasPorts(protocol) {
		dstPort = 0
	}
	src, dst = src.Unmap().WithZone(""), dst.Unmap().WithZone("")
	return f.decide(f.classOf(src), end{f.classOf(dst), &dst}, protocol, port(dstPort))
}

// decide decides about a new flow.
func (f *Filter) decide(src *class, dst end, protocol uint8, to port) Decision {
	if dst.traits&special != 0 {
		if d, ok := f.decideSpecial(src, dst, protocol, to); ok {
			return d
		}
	}
	if words := src.from.used & dst.to.used; words != 0 {
		if rule := firstCommon(words, src.from.words, dst.to.words, f.rulesFor(protocol, to), nil); rule >= 0 {
			return Decision{Allowed: true, Reason: ByRule, Rule: rule}
		}
	}
	switch {
	case src.traits&dst.traits&isDevice != 0:
		return Decision{Allowed: f.betweenDevices, Reason: ByDevices}
	case dst.traits&isDevice != 0 && src.traits&isRouted == 0:
		return Decision{Reason: ByInbound}
	}
	return Decision{Allowed: f.withNetworks, Reason: ByNetworks}
}

// decideSpecial decides if the destination is always open, or closed to all but rules that name it.
func (f *Filter) decideSpecial(src *class, dst end, protocol uint8, to port) (d Decision, ok bool) {
	dns := hasPorts(protocol) && (to == dnsPort || to == somePort)
	switch {
	case dst.traits&(isNAT64|isDevice) == isNAT64:
		return f.decideTranslated(src, *dst.addr, protocol, to)
	case dst.traits&isInner != 0 && (dns || protocol == ICMP && (to == 0 || to == somePort)):
		return Decision{Allowed: !f.noServices, Reason: ByInner}, true
	case f.guardsPort(dst, protocol, to):
		d.Reason = ByGuard
	case dst.traits&isLinkLocal != 0, dst.traits&isMetadata != 0 && !dns:
		d.Reason = ByLinkLocal
	default:
		return d, false
	}
	if rule := firstCommon(f.naming.used, src.from.words, dst.to.words, f.rulesFor(protocol, to), f.naming.words); rule >= 0 {
		return Decision{Allowed: true, Reason: ByRule, Rule: rule}, true
	}
	return d, true
}

// decideTranslated decides by the IPv4 address in a NAT64 address. It leaves a public one that nothing allows to the rules
// that name the translator's prefix. The local-use prefix may have the address at other bits, so that can only close it.
func (f *Filter) decideTranslated(src *class, dst netip.Addr, protocol uint8, to port) (d Decision, ok bool) {
	b := dst.As16()
	embedded := netip.AddrFrom4([4]byte(b[12:]))
	behind := f.classOf(embedded)
	if d = f.decide(src, end{behind, &embedded}, protocol, to); d.Reason == ByInner { // it would leave the gateway
		d = Decision{Allowed: f.withNetworks, Reason: ByNetworks}
	}
	return d, d.guarded() || wellKnownNAT64.Contains(dst) && (d.Allowed || behind.traits&isPublic == 0)
}

func (f *Filter) guardsPort(dst end, protocol uint8, to port) bool {
	switch {
	case dst.traits&(isGuarded|isAnyHost) == 0 || len(f.guardedPorts) == 0:
		return false
	case to == everyPort:
		return true
	case !hasPorts(protocol) || to == somePort:
		return false
	case dst.traits&isAnyHost != 0:
		return slices.Contains(f.guardedPorts, uint16(to))
	}
	return f.guarded[netip.AddrPortFrom(*dst.addr, uint16(to))]
}

// rulesFor returns the words of the set of rules that allow a port.
func (f *Filter) rulesFor(protocol uint8, to port) []uint64 {
	r := f.protocols[protocol]
	switch {
	case r == nil || to == everyPort:
		return f.portless.words
	case to < 0 || len(r.span) == 0:
		return r.some.words
	}
	return r.spans[r.span[min(int(to), len(r.span)-1)]].words
}

// firstCommon returns the first rule that a, b, c and, unless it is nil, d have; -1: none. It looks only at the words
// that used marks.
func firstCommon(used uint64, a, b, c, d []uint64) int {
	for base := 0; base < len(a); base += 64 {
		for rest := used; rest != 0; rest &= rest - 1 {
			i := base + bits.TrailingZeros64(rest)
			if i >= len(a) {
				break
			}
			w := a[i] & b[i] & c[i]
			if d != nil {
				w &= d[i]
			}
			if w != 0 {
				return 64*i + bits.TrailingZeros64(w)
			}
		}
	}
	return -1
}

// Pass decides about a packet, and records in the device's flows who has opened its flow.
func (f *Filter) Pass(p *Packet, d Direction, flows *Flows, now time.Duration) bool {
	passes, _ := f.Judge(p, d, flows, now)
	return passes
}

// Judge is Pass and, at no further cost, IsDevice of the packet's other end.
func (f *Filter) Judge(p *Packet, d Direction, flows *Flows, now time.Duration) (passes, device bool) {
	if f == nil {
		return true, false
	}
	row, mark := f.memo.locate(p, d, flows, now)
	for i := range row {
		if difference := row[i].Load() ^ mark; difference&^withDevice == 0 {
			return true, difference != 0
		}
	}
	other := p.Src
	if d == FromDevice {
		other = p.Dst
	}
	if device = f.IsDevice(other); device {
		if d == FromNetwork {
			return false, true
		}
		mark |= withDevice
	}
	if passes = f.pass(p, min(d, ToDevice), flows, now); passes && p.kind != icmpError {
		remember(row, mark)
	}
	return passes, device
}

func (f *Filter) pass(p *Packet, d Direction, flows *Flows, now time.Duration) bool {
	if p.kind == misleading {
		return false
	}
	forth, allowed := f.decideBoth(p, d)
	switch {
	case forth.guarded():
		return false
	case p.kind == icmpError: // it does not keep the flow alive
		q := p.quoted()
		_, allowed = f.decideBoth(&q, d.opposite())
		_, e := flows.find(&q, d.opposite(), forAnswers, now)
		return e.opener().within(allowed)
	case p.kind == following || p.kind == fragment:
		if !flows.admit(p, d, allowed, now) {
			return false
		}
		if p.flags&firstFragment != 0 && !forth.Allowed {
			if s, _ := flows.find(p, d, forAnswers, now); s != nil { // a stray segment adds no entry
				rest := p.laterFragments()
				flows.open(&rest, d, only(d.opposite()), now)
			}
		}
		return true
	case p.kind == opening && forth.Allowed:
		flows.open(p, d, only(d), now)
	}
	return forth.Allowed
}

// decideBoth decides about a packet as if it began a flow. It also returns the directions in which a flow between its
// ports may begin.
func (f *Filter) decideBoth(p *Packet, d Direction) (forth Decision, allowed directions) {
	src, dst := f.ends(p, d)
	dstPort, srcPort := p.ports()
	if forth = f.decide(src.class, dst, p.Protocol, dstPort); forth.Allowed {
		allowed = only(d)
	}
	if f.decide(dst.class, src, p.Protocol, srcPort).Allowed {
		allowed |= only(d.opposite())
	}
	return forth, allowed
}

// laterFragments returns the Packet of the fragments that follow p.
func (p *Packet) laterFragments() Packet {
	return Packet{Src: p.Src, Dst: p.Dst, Protocol: p.Protocol, kind: fragment}
}

// Guards reports whether a packet of a device leads to a guarded port or a link-local address, and no rule names that.
func (f *Filter) Guards(p *Packet) bool {
	if f == nil {
		return false
	}
	if p.kind == misleading {
		return true
	}
	dst := end{f.classOf(p.Dst), &p.Dst}
	if dst.traits&special == 0 {
		return false
	}
	forth, _ := p.ports()
	return f.decide(f.classOf(p.Src).asDevice, dst, p.Protocol, forth).guarded()
}

// OffersServices is the opposite of Policy.NoServices.
func (f *Filter) OffersServices() bool { return f == nil || !f.noServices }

// IsDevice reports whether an address is that of a device, or lies behind one.
func (f *Filter) IsDevice(a netip.Addr) bool {
	if f == nil {
		return false
	}
	is, _ := f.devices.Lookup(a)
	return is
}
