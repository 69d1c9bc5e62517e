package vpn

// Send sends an IP packet of this gateway's own to the device that has its destination, at whichever gateway. It copies the
// packet and does not block.
func (g *Gateway) Send(packet []byte) {} // PENDING(lead)
