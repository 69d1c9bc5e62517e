// Package filter decides which packets may pass between devices and networks.
//
//	Policy ── Compile ─► Filter ─┐
//	bytes ─── Parse ───► Packet ─┼─ Pass ─► yes or no
//	          a device's Flows ◄─┘
//
// [Compile] sorts addresses into classes. A class has one bit for each rule that it is a source of, and one for each that
// it is a destination of; a port has such bits, too. A rule allows a flow if all three have its bit. That a packet has
// passed is remembered for a second.
//
// The first packet of a flow passes if the rules allow it ([Filter.Explain]), and the device's [Flows] record which side has
// opened the flow. Its other packets pass for as long as the rules allow that side to open it, so a rule that is taken away
// stops standing flows. Of other protocols than TCP, a packet that could open a flow itself always passes.
//
// A TCP segment of a connection that is not recorded passes if either side may open it, so connections survive a restart.
// The connection is then recorded as opened by all sides that may.
//
// An ICMP error passes only if it goes to the sender of the packet that it quotes, and that belongs to a recorded flow that
// is still allowed. Redirects never pass. A NAT64 address is judged by the IPv4 address in it.
//
// Nothing passes as an answer to a guarded port or a link-local address.
//
// The first fragment of a datagram is judged like a whole one. The others have no ports, and are useless without it: they
// pass if some port is allowed, or a first fragment has just passed as an answer. A packet that hides its ports or could
// overwrite them (RFC 1858, 3128) passes only where all ports do. One that may hide its destination never passes: source
// routes, routing headers, and chains of headers that do not end in the first fragment (RFC 7112).
package filter
