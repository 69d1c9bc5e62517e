// Package labtest runs the real gatemesh program with stock WireGuard clients
// in network namespaces of one Linux machine.
//
//	   client   client  …  client            stock wireguard-go, one namespace each
//	     .50      .51       .250
//	══════╧════════╧═════════╧══════════════  "internet" 192.0.2.0/24, router .254
//	  .1  │        │ .2      │ .3
//	   gateway  gateway   gateway            gatemesh, one namespace each
//	  .1  │        │ .2      │ .3
//	══════╧════════╧═════════╧══════╤═══════  "lan" 198.51.100.0/24
//	                                │ .200
//	                             LAN host    iperf3, echo
//
// A [Client] is a wireguard-go process with a TUN device. A [Device] is the same
// client inside the test process, so a lab can have hundreds of Devices. Either
// can run in a [Home], behind a [Router].
//
// Both networks are bridges in a namespace of their own, with multicast and
// without firewall rules. The LAN host has no route to the devices, so gateways
// masquerade. Only [Device.Delay] adds delay, and [Node.Loss] adds packet loss.
//
// The package uses gatemesh only through its command line, its JSON output and
// its log line "gateway ready". It uses the clients through wg(8) and ping(8).
// It imports no product code. The tests state what they expect with [Lab.Must]
// and [Lab.Measure].
//
// It needs Linux, root, /dev/net/tun and a few tools. A test that asks for a
// lab where they are missing fails and says what is missing, so such tests
// carry the build tag lab.
//
// Flags of a test that imports it; with any of them, no test is skipped as slow:
//
//	-lab.full    the long forms: all runs, all clients, all minutes (-timeout 30m)
//	-lab.offload every gateway gets --flow-offload, and each lab logs its offloaded packets
//	-lab.shards  every gateway gets this GOMAXPROCS, as on a host with that many processors
//
// Environment: GATEMESH_LAB_RACE=1 builds gatemesh with the race detector and
// fails a test whose gateways report a race. GATEMESH_LAB_KEEP=1 keeps the data
// directories and logs. GATEMESH_LAB_PROGRAM=PATH runs that program in place of
// this build, which shows whether a new test fails on an earlier one.
package labtest
