//go:build lab

package lab_test

import (
	"net/netip"
	"regexp"
	"slices"
	"strconv"
	"testing"
	"time"

	"gatemesh/node/lab/labtest"
)

// TestLabCutServingGateway disconnects the gateway with the most devices from the other gateways, but not from its devices or
// from the LAN, which keeps sending packets for them. The others take over its devices, and a device that was taken
// over gets nothing more from the old gateway.
func TestLabCutServingGateway(t *testing.T) {
	patient(t)
	r := newRivals(t, size(9, 100))
	r.run(t, "cut off", size(6*time.Second, 40*time.Second),
		func(g *labtest.Gateway) {
			others := slices.DeleteFunc(slices.Clone(r.gws), func(o *labtest.Gateway) bool { return o == g })
			r.lab.Cut([]*labtest.Node{g.Node}, nodesOf(others))
		},
		func(*labtest.Gateway) { r.lab.Heal() })
}

// TestLabFreezeServingGateway suspends the gateway with the most devices. When the gateway continues, packets that were queued for
// its devices must not reach them.
func TestLabFreezeServingGateway(t *testing.T) {
	patient(t)
	r := newRivals(t, size(9, 200))
	r.run(t, "frozen", size(4*time.Second, 20*time.Second),
		func(g *labtest.Gateway) { g.Freeze() },
		func(g *labtest.Gateway) { g.Resume() })
}

// meshPort is the port for other gateways.
const meshPort = 7946

// rivals are gateways, one of which the others will wrongly consider down.
type rivals struct {
	lab  *labtest.Lab
	gws  []*labtest.Gateway
	host *labtest.Host
	*crowd
}

func newRivals(t *testing.T, n int) *rivals {
	lab := newLab(t)
	r := &rivals{lab: lab, gws: threeGateways(t, lab), host: lab.Host("host")}
	r.gws[0].CLI("rule", "allow", "--from", r.host.LAN.String(), "--to", "devices:icmp")
	r.crowd = newCrowd(lab, r.gws[0], n)
	r.up(t, size(time.Second, 4*time.Second), pingEvery)
	// A client whose first response comes at once makes another handshake 5 s later. If that is with the disconnected
	// gateway before the others notice, the client stays there.
	lab.Observe(size(2*time.Second, 6*time.Second))
	return r
}

// run applies a fault to the gateway with the most devices, and repairs the fault after the time away.
func (r *rivals) run(t *testing.T, what string, away time.Duration, fault, repair func(*labtest.Gateway)) {
	serving, counts := r.servingGateways(t, r.gws)
	victim := largest(counts)
	old := r.gws[victim]
	capture := captureAll(r.gws)
	var mine []*labtest.Device
	var targets []netip.Addr
	for i, d := range r.devices {
		if serving[i] == victim {
			mine = append(mine, d)
			targets = append(targets, d.Inner())
		}
	}
	stop := r.host.PingAll(old.LAN, targets, pingEvery)
	defer stop()
	r.lab.Observe(time.Second)
	if heard(mine, r.host.LAN) == 0 {
		t.Fatal("nothing from the LAN reaches a device")
	}

	// The fault: the other gateways take over the devices.
	handshakesBefore := capture.handshakes()
	dropped := labtest.Dropped()
	taken := time.Now()
	rebalancedBefore := r.rebalanced()
	fault(old)
	moves := r.follow(mine, taken, away, old.Public())
	handshakes := capture.handshakes() - handshakesBefore
	rebalanced := r.rebalanced() - rebalancedBefore
	after := heard(mine, r.host.LAN)

	// The repair.
	given := time.Now()
	repair(old)
	back := r.follow(mine, given, size(3*time.Second, 20*time.Second), netip.AddrPort{})
	stop()
	// Once the gateways are connected again, the old one may forward packets from the LAN to the new one. So only
	// packets that a suspended gateway had queued count.
	late := heard(mine, r.host.LAN) - after
	waitOneCluster(r.lab, r.gws)
	r.waitAnswers(time.Now())
	rest := time.Now()
	r.agree(t)
	agreed := time.Since(rest)
	gaps, others, _ := r.gaps(taken, given, func(i int) bool { return serving[i] == victim })
	logs := r.stop()
	lost, lostAfter := 0, 0
	for _, log := range logs {
		lost += log.LostSince(taken)
		lostAfter += log.LostSince(given)
	}

	var table labtest.Table
	table.Row("gateway", "for", "its devices", "moved", "gap p50", "p99", "max", "max gap of the others", "accepted from the old one after the move",
		"pulled back", "handshake messages", "given back: accepted from it", "moves", "pings lost", "agreed after", "pings lost in all", "frames dropped by the machine")
	table.Row(what, given.Sub(taken), len(mine), moves.first, gaps.P(.5), gaps.P(.99), gaps.P(1), others.P(1), moves.accepted,
		moves.back, handshakes, late, back.further, lostAfter, agreed, lost, labtest.Dropped()-dropped)
	t.Log(&table)
	r.lab.Must(moves.first == len(mine), "another gateway takes every device of one %s: %d of %d", what, moves.first, len(mine))
	r.lab.Must(moves.accepted == 0, "0 packets of a gateway %s accepted by devices that another has: %d", what, moves.accepted)
	r.lab.Must(moves.back == 0, "0 devices pulled back to it: %d", moves.back)
	r.lab.Must(moves.further <= rebalanced, "devices move again only to balance the load: %d moves, %d for the load", moves.further, rebalanced)
	r.lab.Measure(gaps.P(.99) <= 1500*time.Millisecond, "gap of its devices, p99 ≤ 1.5 s: %v", gaps)
	r.lab.Must(lostAfter == 0, "0 pings lost when it is given back: %d", lostAfter)
}

var rebalancingLine = regexp.MustCompile(`moving devices to balance the load.* devices=(\d+)`)

// rebalanced returns how many devices the gateways have moved to balance the load.
func (r *rivals) rebalanced() (sum int) {
	for _, g := range r.gws {
		for _, match := range rebalancingLine.FindAllStringSubmatch(g.Process.Log(), -1) {
			n, _ := strconv.Atoi(match[1]) // only digits
			sum += n
		}
	}
	return sum
}

// heard counts the packets that devices received from a host through their tunnels.
func heard(devices []*labtest.Device, from netip.Addr) (n int) {
	for _, d := range devices {
		n += d.Received(from)
	}
	return n
}

// moves is how devices changed gateways.
type moves struct {
	first    int // devices that left a gateway
	back     int // returns to that gateway
	further  int // other changes of the endpoint after a device's first
	accepted int // packets by way of the old gateway after a device had left it
}

// followGrace is how long a packet of the old gateway may be in flight.
const followGrace = 50 * time.Millisecond

// follow watches every few milliseconds which gateway each device sends to, and what still arrives from the gateway
// that it left. If no such gateway is named, it counts every endpoint change after the first. It watches for d, and
// longer while a device has not left.
func (r *rivals) follow(devices []*labtest.Device, from time.Time, d time.Duration, old netip.AddrPort) (m moves) {
	at := make([]netip.AddrPort, len(devices))
	left := make([]time.Time, len(devices))
	mark := make([]int, len(devices)) // packets that a device had received followGrace after it left; -1: not yet
	for i, d := range devices {
		at[i] = d.Endpoint()
		if !old.IsValid() {
			left[i] = from
		}
		mark[i] = -1
	}
	waiting := func() bool { return slices.ContainsFunc(left, time.Time.IsZero) && time.Since(from) < recoverLimit }
	for time.Since(from) < d || waiting() {
		r.lab.Observe(20 * time.Millisecond)
		for i, d := range devices {
			now := d.Endpoint()
			switch {
			case now == at[i]:
			case left[i].IsZero():
				left[i] = time.Now()
				m.first++
			case now == old:
				m.back++
			default:
				m.further++
			}
			at[i] = now
			if mark[i] < 0 && !left[i].IsZero() && time.Since(left[i]) > followGrace {
				mark[i] = d.Received(r.host.LAN)
			}
		}
	}
	for i, d := range devices {
		if mark[i] >= 0 {
			m.accepted += d.Received(r.host.LAN) - mark[i]
		}
	}
	return m
}

// agree waits until every gateway lists each device at the gateway that it sends to.
func (r *rivals) agree(t *testing.T) {
	t.Helper()
	for _, g := range r.gws {
		r.lab.Eventually(recoverLimit, g.Name+" lists the devices where they are", func() bool {
			at := make(map[string]string)
			for _, d := range g.Devices() {
				at[d.Name] = d.Gateway
			}
			for _, d := range r.devices {
				i := gatewayAt(r.gws, d.Endpoint())
				if i < 0 || at[d.Name] != r.gws[i].Name {
					return false
				}
			}
			return true
		})
	}
}
