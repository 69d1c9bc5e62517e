package vpn

import (
	"net/netip"
	"testing"
)

// withSyntheticNetwork runs a test with the rig's servers in a synthetic network.
func withSyntheticNetwork(t *testing.T, test func(*exitRig)) {
	eachNetwork(t, func(r *exitRig) {
		if r.network != nil {
			r.network.Synthetic = true
			r.publish()
			test(r)
		}
	}, Masqueraded)
}

// The host would route a synthetic address to the internet.
func TestSyntheticAddressNeverReachesTheTUN(t *testing.T) {
	withSyntheticNetwork(t, func(r *exitRig) {
		for dst, want := range map[string]hopKind{rigServer: toDomainExit, "198.51.100.1": toTUN} {
			for _, pkt := range [][]byte{
				tcpPacket(rigDevice, dst, 1, 80, flagSYN), udpPacket(rigDevice, dst, 1, 7, 0), pingOf(rigDevice, dst),
			} {
				p := parse(pkt)
				if got := r.engine.fromDevice(r.device, p, r.now).kind; got != want {
					r.Errorf("fromDevice(protocol %d to %s) = hop %d, want %d", p.Protocol, dst, got, want)
				}
				if got := r.engine.fromGateway(r.engine.trunkTo(firstExit), p, r.now).kind; got != want {
					r.Errorf("fromGateway(protocol %d to %s) = hop %d, want %d", p.Protocol, dst, got, want)
				}
			}
		}
	})
}

// Only the exit that has dialed can continue a flow, even if the exits masquerade nothing else.
func TestSyntheticNetworkIgnoresNoNAT(t *testing.T) {
	withSyntheticNetwork(t, func(r *exitRig) {
		noNAT := []netip.Prefix{netip.MustParsePrefix("10.0.0.0/24")}
		r.set(thisExit, Exit{State: ExitUp, NoNAT: noNAT})
		r.set(firstExit, Exit{State: ExitUp, NoNAT: noNAT})
		r.beginAt(firstExit, tcpPacket(rigDevice, rigServer, 1, 80, flagSYN))
		r.want("new flows", firstExit, r.newFlows()...)
		r.set(firstExit, Exit{State: ExitLost, NoNAT: noNAT})
		r.want("the connection of a lost exit", isReset, tcpPacket(rigDevice, rigServer, 1, 80, flagACK))
	})
}
