// Package probe finds out by sending packets whether this gateway can carry traffic.
//
//   - probe.go: the [Prober] probes the uplink and each network from the gateway's own address
//   - link.go: the [LinkProber] checks the route and the carrier for a network without a probe
//   - source.go, pool.go: the [SourceProber] repeats a network's probe from the address that devices' packets have
//     there
//   - paths.go, path.go: [Paths] probes the way that devices' packets take through the host and the trunks
//   - uplink.go, evacuation.go: [Uplink] and [Evacuation] decide whether a gateway with failing probes gives up its
//     devices
//
// Package network orders the exits of a network by the results.
package probe
