// Package conntrack reads and writes the NAT mappings in Linux's connection tracking table, so that a connection can
// continue at another host, as with conntrackd or pfsync.
//
//	holder of the NAT address                     other hosts
//	kernel ─ Watch, Dump ─► Mapping ─► ... ─► Apply ─► kernel
//
// The package speaks ctnetlink itself, because the Go libraries for it cannot create an entry that translates.
// The kernel sets up NAT only for the attribute CTA_NAT_SRC, which a Flow of ti-mo/conntrack v0.6.0 cannot express
// (seen on Linux 7.3).
package conntrack

import (
	"errors"
	"net/netip"
	"time"
)

// The IP protocols whose mappings are copied.
const (
	TCP = 6
	UDP = 17
)

// PortRange is a range of TCP or UDP ports, with both ends.
type PortRange struct{ First, Last uint16 }

// Contains reports whether the port is in the range.
func (r PortRange) Contains(port uint16) bool { return r.First <= port && port <= r.Last }

// The ports of a NAT address that mappings use. A flow keeps its source port if that port is in the range and free.
var (
	// OrdinaryPorts contains the ephemeral ports of common systems.
	OrdinaryPorts = PortRange{32768, 65535}

	// ReservedPorts is only for flows from a port below 1024, which servers such as NFS require. Linux's masquerade
	// chooses from the same range. The range omits the ports of common services, which the host may offer at the
	// address.
	ReservedPorts = PortRange{600, 1023}
)

// CopyLifetime is how long a copy lasts unless it is applied again.
const CopyLifetime = 3 * time.Minute

// Translated is the conntrack label of the flows that a gateway has translated, or has passed unchanged to a container
// or virtual machine of its host.
const Translated Label = 103

// Label is the number of a conntrack label, from 0 to 127. Unlike the conntrack mark, labels do not affect the host's
// policy routing.
type Label uint8

// Bits returns the kernel's bit field with only this label set.
func (l Label) Bits() []byte {
	b := make([]byte, 16)
	b[l/8] = 1 << (l % 8)
	return b
}

// In reports whether the label is set in the kernel's bit field, which may be empty.
func (l Label) In(bits []byte) bool { return len(bits) > int(l/8) && bits[l/8]&(1<<(l%8)) != 0 }

// Mapping is the source NAT of one TCP connection or UDP flow.
type Mapping struct {
	Protocol uint8          // TCP or UDP
	Device   netip.AddrPort // the source before translation
	NAT      netip.AddrPort // the source after translation
	Remote   netip.AddrPort
}

// Valid reports whether m could have come from a gateway's rules for a NAT address.
func (m Mapping) Valid() bool {
	for _, a := range [...]netip.Addr{m.Device.Addr(), m.NAT.Addr(), m.Remote.Addr()} {
		if !a.IsGlobalUnicast() || a.Is4In6() || a.Zone() != "" || a.Is4() != m.NAT.Addr().Is4() {
			return false
		}
	}
	if (m.Protocol != TCP && m.Protocol != UDP) || m.Device.Addr() == m.NAT.Addr() {
		return false
	}
	if ReservedPorts.Contains(m.NAT.Port()) {
		return m.Device.Port() <= ReservedPorts.Last
	}
	return OrdinaryPorts.Contains(m.NAT.Port())
}

// Change says that a mapping exists, or that it has ended.
type Change struct {
	Mapping
	Ended bool
}

// Inbound is a TCP connection or UDP flow that a host in a network has opened to a device. Such a flow is not
// translated.
type Inbound struct {
	Protocol       uint8 // TCP or UDP
	Remote, Device netip.AddrPort
}

// Valid reports whether f is a flow between two different unicast addresses of one IP version.
func (f Inbound) Valid() bool {
	for _, a := range [...]netip.Addr{f.Device.Addr(), f.Remote.Addr()} {
		if !a.IsGlobalUnicast() || a.Is4In6() || a.Zone() != "" || a.Is4() != f.Device.Addr().Is4() {
			return false
		}
	}
	return (f.Protocol == TCP || f.Protocol == UDP) && f.Device.Addr() != f.Remote.Addr()
}

// ErrFull means that copies were left out, because the table has too little room for the host's own connections.
var ErrFull = errors.New("the connection tracking table is nearly full")

// Table is the connection tracking table of the calling thread's network namespace. Its methods need CAP_NET_ADMIN, and
// are safe for concurrent use. Except for Translate, they ignore DNS by UDP. On other systems than Linux they return
// [errors.ErrUnsupported].
type Table struct{}
