// Package filter decides which packets may pass between devices and networks.
//
//	Policy ── Compile ─► Filter ─┐
//	bytes ─── Parse ───► Packet ─┼─ Pass ─► yes or no
//	          a device's Flows ◄─┘
//
// [Compile] sorts addresses into classes. Each class has two bit sets: the rules that match it as source, and those that match
// it as destination. Each port has a bit set too. A rule allows a flow if its bit is set for source, destination and port. An
// accept verdict is cached for a second.
//
// The first packet of a flow passes if the rules allow it ([Filter.Explain]), and the device's [Flows] record which side
// initiated the flow. Later packets pass as long as the rules allow that side to initiate it, so removing a rule stops existing
// flows. For protocols other than TCP, a packet that could itself start a flow always passes.
//
// A TCP segment of an unrecorded connection passes if either side may initiate the connection, so connections survive a restart.
// All sides that may initiate it are then recorded as its initiators.
//
// An ICMP error passes only if it is addressed to the sender of the quoted packet, and the quoted packet belongs to a recorded
// flow that is still allowed. Redirects never pass. A NAT64 address is evaluated by its embedded IPv4 address.
//
// A packet to a guarded port or a link-local address never passes merely because it is a reply.
//
// The first fragment of a datagram is evaluated like a whole datagram. Later fragments have no ports and are useless without the
// first: they pass if some port is allowed, or if a first fragment has just passed as a reply. A packet that hides its ports or
// could overwrite them (RFC 1858, 3128) passes only if all ports are allowed. A packet that may hide its destination never
// passes: source routes, routing headers, and header chains that do not end in the first fragment (RFC 7112).
package filter
