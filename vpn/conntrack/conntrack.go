// Package conntrack reads and writes the NAT mappings in Linux's connection tracking table, so that a connection can continue
// at another host, as with conntrackd or pfsync.
//
//	holder of the NAT address                     other hosts
//	kernel ─ Watch, Dump ─► Mapping ─► ... ─► Apply ─► kernel
//
// The package speaks ctnetlink itself, because the Go libraries for it cannot create an entry that translates.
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

// FirstPort is the lowest port of a NAT address that mappings use; the highest is 65535. The range contains the ephemeral ports of
// common systems, so most connections keep their source port.
const FirstPort = 32768

// CopyLifetime is how long a copy lasts unless it is applied again.
const CopyLifetime = 3 * time.Minute

// Translated is the conntrack label of the flows that a gateway has translated.
const Translated Label = 103

// Label is the number of a conntrack label, from 0 to 127. Unlike the conntrack mark, labels do not affect the host's policy routing.
type Label uint8

// Bits returns the kernel's bit field with only this label set.
func (l Label) Bits() []byte {
	b := make([]byte, 16)
	b[l/8] = 1 << (l % 8)
	return b
}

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
	return (m.Protocol == TCP || m.Protocol == UDP) && m.NAT.Port() >= FirstPort && m.Device.Addr() != m.NAT.Addr()
}

// Change says that a mapping exists, or that it has ended.
type Change struct {
	Mapping
	Ended bool
}

// ErrFull means that copies were left out, because the table has too little room for the host's own connections.
var ErrFull = errors.New("the connection tracking table is nearly full")

// Table is the connection tracking table of the calling thread's network namespace. Its methods need CAP_NET_ADMIN, and are safe
// for concurrent use. Except for Translate, they ignore DNS by UDP. On other systems than Linux they return
// [errors.ErrUnsupported].
type Table struct{}
