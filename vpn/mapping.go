package vpn

import (
	"net/netip"

	"gatemesh/vpn/tun"
)

// The gateway that serves a device translates its packets right after it opens them, and right before it seals them. So source
// checks, rules, flows and trunks see only the cluster's addresses.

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

// inLAN reports whether a destination is one that toLAN makes.
func (p *peer) inLAN(a netip.Addr) bool {
	m := p.mappings.Load()
	return m != nil && m.InLAN(a)
}
