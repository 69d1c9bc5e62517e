package vpntest

import "gatemesh/vpn/client"

// Sizes of messages (whitepaper §5.4).
const (
	InitiationSize = client.InitiationSize
	ResponseSize   = client.ResponseSize
)

// The parts of a light client, for tests that make handshakes in bulk and need no timers.
type (
	Initiator = client.Initiator
	Handshake = client.Handshake
	Session   = client.Session
)

// NewInitiator returns the initiator of a device whose gateways have that public key. It has no preshared key.
func NewInitiator(private, server [32]byte) (*Initiator, error) {
	return client.NewInitiator(private, server, [32]byte{})
}

// NewInitiatorWithPSK is NewInitiator for a device with a preshared key.
func NewInitiatorWithPSK(private, server, psk [32]byte) (*Initiator, error) {
	return client.NewInitiator(private, server, psk)
}

// SealedSize is the length of the message of a packet.
func SealedSize(packet int) int { return client.SealedSize(packet) }
