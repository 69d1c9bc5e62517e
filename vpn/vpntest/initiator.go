package vpntest

import "gatemesh/vpn/loadgen"

// Sizes of messages (whitepaper §5.4).
const (
	InitiationSize = loadgen.InitiationSize
	ResponseSize   = loadgen.ResponseSize
)

// The parts of a light client, for tests that make handshakes in bulk and need no timers.
type (
	Initiator = loadgen.Initiator
	Handshake = loadgen.Handshake
	Session   = loadgen.Session
)

// NewInitiator returns the initiator of a device whose gateways have that public key. It has no preshared key.
func NewInitiator(private, server [32]byte) (*Initiator, error) {
	return loadgen.NewInitiator(private, server, [32]byte{})
}

// NewInitiatorWithPSK is NewInitiator for a device with a preshared key.
func NewInitiatorWithPSK(private, server, psk [32]byte) (*Initiator, error) {
	return loadgen.NewInitiator(private, server, psk)
}

// SealedSize is the length of the message of a packet.
func SealedSize(packet int) int { return loadgen.SealedSize(packet) }
