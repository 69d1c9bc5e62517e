// Package filter decides which packets may pass between devices and networks.
//
// PENDING(filter): this file is the contract. Its bodies are placeholders.
package filter

import (
	"net/netip"
	"time"

	"gatemesh/vpn/tun"
)

// IP protocol numbers. ICMP stands for ICMPv6, too.
const (
	ICMP = 1
	TCP  = 6
	UDP  = 17
)

// Policy is what may pass. Rules only allow, so their order does not matter.
type Policy struct {
	// Devices are the addresses of devices and of the networks behind them, also unassigned ones: the pool. All others
	// lie behind gateways, as do those in Outside, which are holes in Devices.
	Devices, Outside []netip.Prefix
	// Inner are the addresses that every gateway has inside the tunnel. They are no devices, and always answer echo
	// requests and port 53.
	Inner []netip.Addr

	BetweenDevices bool // what no rule allows passes between two devices
	WithNetworks   bool // and between a device and what lies behind gateways, whichever begins

	// Guarded are the mesh and admin ports of gateways, TCP and UDP. Like link-local destinations they are closed to devices,
	// whatever the defaults say, unless a rule with Names allows them.
	Guarded []netip.AddrPort

	Sets  []Set
	Rules []Rule
}

// Set is a set of addresses that rules share.
type Set struct {
	Prefixes []netip.Prefix
	Devices  bool // and all devices
	Internet bool // and all public addresses that are neither devices nor in Except
	Except   []netip.Prefix
}

// Rule allows flows that begin at From and lead to To, and their answers.
type Rule struct {
	From, To int     // indices of Policy.Sets
	Ports    []Ports // none: all protocols
	Names    bool    // it also opens guarded ports and link-local addresses that it matches
}

// Ports are destination ports of one protocol. Protocols without ports ignore them.
type Ports struct {
	Protocol    uint8
	First, Last uint16
}

// Packet is what the filter needs to know of an IP packet. It is comparable: equal Packets get the same decision.
type Packet struct {
	Src, Dst         netip.Addr
	SrcPort, DstPort uint16 // 0 unless TCP or UDP
	Protocol         uint8
	SYN              bool // TCP with that flag, with or without ACK
}

// Parse fills p from the IP packet at the start of b, and returns its length without padding; 0: it is malformed.
func (p *Packet) Parse(b []byte) int {
	packet, src, dst, _ := tun.ParseIP(b)
	*p = Packet{Src: src, Dst: dst}
	return len(packet)
}

// Direction says which end of a packet is a device at this gateway, whatever the Policy knows of its address.
type Direction uint8

// A packet between two devices is checked in both directions, each at that device's gateway.
const (
	FromDevice Direction = iota
	ToDevice
)

// Filter is a compiled Policy. It does not change; its methods neither lock nor allocate. A nil Filter passes all.
type Filter struct{}

// Compile keeps nothing of p.
func Compile(p Policy) *Filter { return &Filter{} }

// Pass decides about a packet, and records in the device's flows what lets the answers pass.
func (f *Filter) Pass(p *Packet, d Direction, flows *Flows, now time.Duration) bool { return true }

// Guards reports whether a packet leads to a guarded port or a link-local address, and no rule names that.
func (f *Filter) Guards(p *Packet) bool { return false }

// IsDevice reports whether an address is that of a device, or lies behind one.
func (f *Filter) IsDevice(a netip.Addr) bool { return false }

// Reason says what decides about a flow.
type Reason uint8

// The reasons, in the order in which they are tried.
const (
	ByInner     Reason = iota // echo or DNS at Policy.Inner
	ByGuard                   // a guarded port
	ByLinkLocal               // a link-local destination
	ByRule                    // see Decision.Rule
	ByDevices                 // Policy.BetweenDevices
	ByNetworks                // Policy.WithNetworks
)

// Decision is the answer of Explain.
type Decision struct {
	Allowed bool
	Reason  Reason
	Rule    int // index of the first rule that allows it, if that is the Reason
}

// Explain decides about a new flow as Pass does about its first packet.
func (f *Filter) Explain(src, dst netip.Addr, protocol uint8, port uint16) Decision {
	return Decision{Allowed: true}
}

// Exit names the gateway at which a flow leaves the mesh, in the same way at all gateways. It is never 0.
type Exit uint16

// ExitOf returns the Exit of a gateway's ID.
func ExitOf(id [16]byte) Exit { return max(1, Exit(id[0])<<8|Exit(id[1])) }

// Flows are the recent flows of one device. The zero value is empty and has the size of a pointer or two. Several
// goroutines may use it at once.
type Flows struct{}

// Exit returns the exit to which the flow of a packet from the device is pinned, and keeps the pin alive; 0: none.
func (t *Flows) Exit(p *Packet, now time.Duration) Exit { return 0 }

// Pin pins the flow of a packet to an exit.
func (t *Flows) Pin(p *Packet, d Direction, e Exit, now time.Duration) {}
