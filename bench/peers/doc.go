// Command peers compares gatemesh with plain wireguard-go, its Tailscale fork and Debian's OpenVPN on one Linux
// machine, as root. It is a module of its own, to keep the fork out of the main module's dependencies.
//
//	just peers                                  # everything
//	just peers -last PROGRAM -parts powercut    # beside an earlier build
//	just peers -last PROGRAM -parts userspace   # the data plane without root
//	cd bench/peers && go run . -short           # one quick round
//
// With -program, -wireguard-go and an -only list without the fork, it compiles nothing and runs in any directory. To get wireguard-go:
//
//	go build -C bench/peers -o PROGRAM golang.zx2c4.com/wireguard
//
// A gateway and a client run in a network namespace each, connected by a veth pair:
//
//	pf-c: iperf3 ─► client's TUN ─► stock wireguard-go ─┐ veth
//	pf-g: iperf3 ◄─ gateway's TUN ◄─ gateway ◄──────────┘
//
// All gateways have the same client, except OpenVPN, which has its own. Each round measures every gateway once, every
// other round in reverse order, so that slow changes of the machine affect all of them. The result is the CPU time of
// the gateway's process, which other load disturbs less than elapsed time. Ratios are computed within a round.
//
// To measure handshakes, a child process simulates the devices, each with its own UDP port. In the power cut scenario, the
// devices connect to three gateways, in pf-g, pf-g2 and pf-g3. That scenario measures the time until a ping is answered, and
// pins no process to a core.
//
// In the part "fleet", the child process plays 200 devices and a server, between which the gateway forwards UDP packets with NAT.
// Each packet belongs to a random device and has a random size, and none is merged. The gateway is pinned to one core, the child
// to another. In the unpinned loads the gateway may use both cores; it then slows the child down, and may not be saturated. A packet
// counts when it reaches the socket of the server or device. On a veth pair the sender runs the receiver's network stack. So the
// gateway's CPU time includes the kernel's work from the gateway's write to the final socket, but not the work before the gateway's
// read. Forwarding, NAT and firewall rules therefore count in an upload, and not in a download.
//
// In the part "flood", one device floods that server with small UDP packets, or is flooded by the server, while 50 other devices ping
// the gateway every 10 ms. The gateway is pinned. The part "delay" is a short form of "traffic", with only the round trips.
package main
