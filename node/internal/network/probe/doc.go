// Package probe finds out by sending packets whether this gateway can carry traffic.
//
//   - probe.go: the [Prober] probes the uplink and each network from the gateway's own address
//   - link.go: the [LinkProber] checks the route and the carrier for a network without a probe
//   - source.go, pool.go: the [SourceProber] repeats a network's probe from the address that devices' packets have
//     there
//   - paths.go, path.go: [Paths] probes the way that devices' packets take through the host and the trunks
//   - uplink.go, evacuation.go: [Uplink] and [Evacuation] decide whether a gateway with failing probes gives up its
//     devices
//   - neighbour_linux.go: [Neighbours] tells a gateway that hears no other whether it is cut off itself
//
// Package network orders the exits of a network by the results.
//
// The source probe is kept apart from the network's probe, so that a target which ignores the second source cannot hide
// the result of the first. Its eight misses outlast the failover of a virtual address. A holder at which a NAT address
// has worked keeps the address, which may work nowhere else. So does a holder with a hook, because a provider can take
// minutes. Only the IP version of the probe is tested; the NAT address of the other version moves along.
package probe
