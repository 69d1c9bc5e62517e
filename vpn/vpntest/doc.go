// Package vpntest simulates the environment of package vpn: an [Internet] of UDP hosts that loses, delays, duplicates
// and reorders datagrams, a [TUN] without an operating system, and a [Client], the stock wireguard-go device that
// connects a TUN to an Internet. A [Forger] makes the initiations of an attacker, and an [Initiator] makes handshakes
// in bulk for load tests.
//
// Everything except [Flood], which attacks over real sockets, may be used in a testing/synctest bubble. Nothing blocks:
// what does not fit into a queue is dropped. No other type starts goroutines; timers deliver delayed datagrams.
package vpntest
