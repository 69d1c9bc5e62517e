package vpn

import (
	"context"
	"errors"
	"net/netip"
	"slices"
	"testing"

	"gatemesh/vpn/filter"
	"gatemesh/vpn/vpntest"
)

// The packets of flows that the server has opened, and the device's replies.
var (
	inboundSYN      = tcpPacket(rigServer, rigDevice, 1, 22, flagSYN)
	inboundSegment  = tcpPacket(rigServer, rigDevice, 1, 22, flagACK)
	inboundDatagram = udpPacket(rigServer, rigDevice, 1, 7, 0)
	replySegment    = tcpPacket(rigDevice, rigServer, 22, 1, flagACK)
	replyDatagram   = udpPacket(rigDevice, rigServer, 7, 1, 0)
)

// openInbound lets the server open a TCP connection and a UDP flow to the device, through an exit.
func (r *exitRig) openInbound(at PartnerID) {
	r.Helper()
	r.arrive(at, inboundSYN)
	r.want("the first reply", at, tcpPacket(rigDevice, rigServer, 22, 1, flagSYN|flagACK))
	r.arrive(at, inboundSegment)
	r.arrive(at, inboundDatagram)
}

// moveOutcome describes what happens when the engine moves inbound flows to a new exit.
type moveOutcome struct {
	tracked int   // the number of flows that the exit must be asked to track
	refusal error // the exit's answer; nil: it accepts
}

// wantMove runs the moves that the engine has requested, and checks what an exit is asked to track.
func (r *exitRig) wantMove(exit PartnerID, want moveOutcome) {
	r.Helper()
	var tracked []InboundFlow
	r.engine.cfg.Track = func(_ context.Context, at PartnerID, flows []InboundFlow) error {
		if at == exit {
			tracked = append(tracked, flows...)
		}
		return want.refusal
	}
	for to, all := range r.engine.moves.take() {
		r.engine.moveInbound(r.Context(), to, all)
	}
	connection := InboundFlow{filter.TCP, netip.MustParseAddrPort(rigServer + ":1"), netip.MustParseAddrPort(rigDevice + ":22")}
	if len(tracked) != want.tracked {
		r.Errorf("gateway %d tracks %v, want %d flows", exit[0], tracked, want.tracked)
	}
	if want.tracked > 0 && !slices.Contains(tracked, connection) {
		r.Errorf("gateway %d tracks %v, want %v among them", exit[0], tracked, connection)
	}
}

func TestRepliesLeaveWhereTheFlowCameIn(t *testing.T) {
	ping := pingOf(rigServer, rigDevice)
	noExit := PartnerID{4} // a gateway that is no exit of the network
	for _, hairpin := range []bool{false, true} {
		for _, entry := range []PartnerID{thisExit, secondExit, noExit} {
			eachNetwork(t, func(r *exitRig) {
				r.engine.SetFilter(filter.Compile(openPolicy()), hairpin)
				r.set(noExit, Exit{State: ExitUp})
				r.beginAt(firstExit, r.newFlows()...)
				own := r.exitOf(r.newFlows()[0])
				r.openInbound(entry)
				r.arrive(entry, ping)
				r.want("a reply", entry, replySegment, replyDatagram, vpntest.EchoReply(ping, netip.MustParseAddr(rigDevice)))
				r.want("the device's own flows", own, r.newFlows()...)
			}, Masqueraded, SharedNAT)
		}
	}
}

func TestInboundFlowFollowsItsPackets(t *testing.T) {
	eachNetwork(t, func(r *exitRig) {
		r.openInbound(firstExit)
		arriveAt := func(exit PartnerID) {
			r.arrive(exit, inboundSegment)
			r.arrive(exit, inboundDatagram)
		}
		arriveAt(secondExit)
		r.wantMove(secondExit, moveOutcome{})
		r.want("the former serving gateway passes packets on", firstExit, replySegment, replyDatagram)

		r.set(firstExit, Exit{State: ExitUp, Heir: secondExit})
		arriveAt(secondExit)
		r.want("the virtual address has moved", secondExit, replyDatagram)
		r.wantMove(secondExit, moveOutcome{tracked: 1, refusal: errors.New("no answer")})
		r.want("the new exit is not prepared", firstExit, replySegment)
		arriveAt(secondExit)
		r.wantMove(secondExit, moveOutcome{tracked: 1})
		r.want("the new exit is prepared", secondExit, replySegment)

		r.now += 2 * relayTime
		arriveAt(firstExit)
		r.wantMove(firstExit, moveOutcome{tracked: 1})
		r.want("the route has changed", firstExit, replySegment, replyDatagram)
	}, Masqueraded, SharedNAT)
}

func TestInboundFlowPassesToTheHeir(t *testing.T) {
	for _, state := range []ExitState{ExitAway, ExitLost} {
		eachNetwork(t, func(r *exitRig) {
			r.openInbound(firstExit)
			r.set(firstExit, Exit{State: ExitClosing, Heir: secondExit})
			if got := r.engine.ConnectionsAt(firstExit); got != 2 { // the route may lead to the gateway's own address
				r.Errorf("a reboot may break %d connections, want 2", got)
			}
			r.set(firstExit, Exit{State: ExitRestarting, Heir: secondExit})
			r.want("the exit restarts", noExitYet, replySegment, replyDatagram)
			r.wantMove(secondExit, moveOutcome{})
			r.set(firstExit, Exit{State: state, Heir: secondExit})
			r.want("the heir is not prepared", noExitYet, replySegment, replyDatagram)
			r.wantMove(secondExit, moveOutcome{tracked: 2})
			r.want("the heir is prepared", secondExit, replySegment, replyDatagram)
		}, Masqueraded, SharedNAT)
	}
}

func TestInboundFlowEndsIfItCannotMove(t *testing.T) {
	eachNetwork(t, func(r *exitRig) {
		r.openInbound(firstExit)
		r.set(firstExit, Exit{State: ExitAway})
		r.want("without an heir", noExitYet, replySegment)
		if noExit := (PartnerID{4}); r.network != nil {
			r.set(noExit, Exit{State: ExitUp})
			r.set(firstExit, Exit{State: ExitAway, Heir: noExit})
			r.want("the heir does not reach the network", noExitYet, replySegment)
			r.wantMove(noExit, moveOutcome{})
		}
		for _, step := range []struct {
			state ExitState
			want  PartnerID
		}{{ExitAway, noExitYet}, {ExitLost, isReset}} {
			r.set(firstExit, Exit{State: step.state, Heir: secondExit})
			r.exitOf(replySegment)
			r.wantMove(secondExit, moveOutcome{tracked: 1, refusal: errors.New("the table is full")})
			r.want("the heir refuses", step.want, replySegment)
		}
	}, Masqueraded, SharedNAT)
}

// A connection from a gateway's own host does not move to the gateway that inherits its virtual address. That gateway has the
// same address in the tunnel, but not the connection's socket.
func TestFlowOfAGatewaysHostStays(t *testing.T) {
	eachNetwork(t, func(r *exitRig) {
		p := openPolicy()
		p.Routed = append(p.Routed, netip.MustParsePrefix("10.0.0.1/32"))
		r.engine.SetFilter(filter.Compile(p), false)
		r.arrive(firstExit, tcpPacket("10.0.0.1", rigDevice, 1, 22, flagSYN))
		r.set(firstExit, Exit{State: ExitAway, Heir: secondExit})
		r.want("its gateway restarts", noExitYet, tcpPacket(rigDevice, "10.0.0.1", 22, 1, flagACK))
		r.wantMove(secondExit, moveOutcome{})
	})
}

func TestMovesAreBounded(t *testing.T) {
	m := inboundMoves{wake: make(chan struct{}, 1)}
	for port := range uint16(2 * maxMoves) {
		m.request(nil, filter.Connection{Remote: netip.AddrPortFrom(netip.IPv6Loopback(), port)}, 7)
	}
	if got := len(m.take()[7]); got != maxMoves {
		t.Errorf("%d moves wait, want %d", got, maxMoves)
	}
}
