package vpn

import (
	"net/netip"

	"gatemesh/vpn/tun"
)

// The gateway that serves a device translates its packets right after decryption and right before encryption. Source checks,
// rules, flows and trunks therefore see only the cluster's addresses.

func (p *peer) setMappings(m tun.Mappings) {
	if len(m) == 0 {
		p.mappings.Store(nil)
		return
	}
	p.mappings.Store(new(m))
}

// toLAN translates packets for p, each at offset headerSize of its buffer.
func (p *peer) toLAN(buffers [][]byte, sizes []int) {
	if m := p.mappings.Load(); m != nil {
		for i, b := range buffers {
			if sizes[i] > 0 {
				m.ToLAN(b[headerSize:][:sizes[i]])
			}
		}
	}
}

// inLAN reports whether a is a LAN address, that is, a possible result of toLAN.
func (p *peer) inLAN(a netip.Addr) bool {
	m := p.mappings.Load()
	return m != nil && m.InLAN(a)
}
