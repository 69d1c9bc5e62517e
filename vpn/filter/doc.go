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
// A packet passes if it could begin a flow ([Filter.Explain]). Else it passes as an answer, if the opposite direction is
// allowed now, so that a rule that is taken away stops standing flows:
//
//   - TCP, unless it is a bare SYN. That needs no state, so connections survive every move.
//   - UDP, echo replies and other protocols, if the device's [Flows] know the flow.
//   - An ICMP error, if it goes to the sender of the packet that it quotes, and that belongs to a flow that passes.
//
// Nothing passes as an answer to a guarded port or a link-local address.
//
// The first fragment of a datagram is judged like a whole one. The others have no ports, and are useless without it: they
// pass if some port is allowed, or a first fragment has just passed as an answer. A packet that hides its ports or could
// overwrite them (RFC 1858, 3128) passes only where all ports do. One that may hide its destination never passes: source
// routes, routing headers, and chains of headers that do not end in the first fragment (RFC 7112).
package filter
