package vpn

import (
	"time"

	"gatemesh/vpn/filter"
)

// PENDING(trunk): this file is the contract. Its bodies are placeholders.

// trunk is the tunnel to another gateway.
type trunk struct {
	id PartnerID
}

// trunkTo returns the trunk to a gateway. It is the same one for as long as the engine lives, also while the gateway is
// down or not known yet; its packets are dropped then. It is not for the packet path.
func (g *Gateway) trunkTo(id PartnerID) *trunk { return &trunk{id: id} }

// trunkOf returns the trunk to the living gateway with that exit, or nil. It takes no lock.
func (g *Gateway) trunkOf(filter.Exit) *trunk { return nil }

// sendTrunk is sendRun for another gateway.
func (t *transmitter) sendTrunk(to *trunk, buffers [][]byte, sizes []int, now time.Duration) {}
