// Package bench measures whole gateways from the outside.
//
// It is the load generator behind `gatemesh bench`, see docs/bench.md. [Start] starts a cluster of child processes and [Reach]
// connects to a running cluster. [Run] then adds devices through the API, measures with them over UDP, and removes them again.
//
// Its test files have Go benchmarks:
//
//	connect_test.go    a complete gateway on loopback: add a device, replicate it, first reply
//	gateway_test.go    the engine between two edges in memory: packets, sessions
//	handshake_test.go  the same: handshakes as responder
//
// The last two also measure wireguard-go's device in the same run. Benchmarks of individual components are next to their code:
// encryption, handshake steps and timers in vpn, super-packets in vpn/tun, steering in node/session, placement in
// cluster/placement, the store in cluster. The command peers, a separate module, measures processes in network namespaces.
//
//	just bench  # six runs to new.txt, against baseline.txt, whose first lines name the machine, the date and the load
//	just peers  # against wireguard-go, the Tailscale fork and OpenVPN
//
// The engine against wireguard-go's device:
//
//	go tool benchstat -col /engine -ignore pkg -filter '/engine:(ours OR wireguard-go)' bench/new.txt
//
// To make a new baseline, run on a quiet machine: cp bench/new.txt bench/baseline.txt.
//
// Elapsed time does not show how many cores worked; cpu-ns/op does.
package bench
