package offload

import (
	"os/exec"
	"strings"
	"testing"
	"time"

	stack "gvisor.dev/gvisor/pkg/tcpip/header"

	"gatemesh/internal/testenv"
)

var (
	tcp4       = testFlows[0]
	udp4       = testFlows[1]
	outer4     = testFlows[2]
	innerFlows = []testFlow{tcp4, udp4, testFlows[3], testFlows[4]}
	outerFlows = []testFlow{outer4, testFlows[5]}
)

// offloading returns a rig whose flows all have their leases.
func offloading(t *testing.T) *rig {
	r := newRig(t)
	r.begin(testFlows...)
	r.busy(true, testFlows...)
	r.expect("at first", offloaded, offloaded, testFlows...)
	return r
}

// rule returns the command that adds an nft rule at a hook. noRule removes that rule.
func rule(hook, text string) string {
	return "nft 'table inet extra { chain c { type filter hook " + hook + " priority 0; " + text + "; }; }'"
}

const noRule = "nft delete table inet extra"

// TestLaterRules checks that a new rule applies after one tick, and that the flow's conntrack entry does not bring the lease back.
func TestLaterRules(t *testing.T) {
	r := offloading(t)
	cases := []struct {
		hook, text string
		flows      []testFlow
		out, in    string // the ways of the flows' packets, once the leases have been granted again
	}{
		{"forward", "iifname tun0 drop", innerFlows, dropped, offloaded},
		{"forward", "oifname tun0 drop", innerFlows, offloaded, dropped},
		{"input", "iifname card0 drop", outerFlows, offloaded, dropped},
		{"output", "oifname card0 drop", outerFlows, dropped, offloaded},
		{"forward", "ip dscp set cs1; ip6 dscp set cs1", innerFlows, inKernel, inKernel},
		{"forward", "ip ttl set 9; ip6 hoplimit set 9", innerFlows, inKernel, inKernel},
		{"postrouting", "oifname card0 meta mark set 7", testFlows, inKernel, offloaded},
		{"postrouting", "oifname card0 meta priority set 0x10007", testFlows, inKernel, offloaded},
	}
	for _, c := range cases[:testenv.Size(4, len(cases))] {
		r.shell(rule(c.hook, c.text))
		r.step()
		before := strings.NewReplacer(offloaded, inKernel)
		r.expect(c.text, before.Replace(c.out), before.Replace(c.in), c.flows...)
		r.busy(true, testFlows...)
		r.expect(c.text+", later", c.out, c.in, c.flows...)
		r.shell(noRule)
		r.busy(true, testFlows...)
		r.expect(c.text+", removed", offloaded, offloaded, testFlows...)
	}
}

func TestChangesOfTheHost(t *testing.T) {
	testenv.SkipUnlessLong(t, "it runs many programs")
	testenv.NeedPrograms(t, "conntrack", "iptables-nft", "tc")
	r := offloading(t)
	for _, c := range []struct {
		change, undo string
		ends, stays  []testFlow
		shows        string // in the frames of udp4 afterwards
		obstacle     string
	}{
		{change: "iptables-nft -A INPUT -p sctp -j DROP", undo: "iptables-nft -F", ends: testFlows},
		{change: "ip route add 10.9.0.0/16 via 192.0.2.2", undo: "ip route del 10.9.0.0/16", stays: testFlows},
		{change: "ip neighbour add 192.0.2.9 dev card0 lladdr 02:00:00:00:00:09", undo: "ip neighbour del 192.0.2.9 dev card0", stays: testFlows},
		{
			change: "ip route add 203.0.113.0/24 via 192.0.2.2 mtu 1400", undo: "ip route del 203.0.113.0/24",
			ends: testFlows[:3], stays: testFlows[3:],
		},
		{
			change: "ip neighbour replace 192.0.2.2 dev card0 lladdr 02:00:00:00:00:07", ends: testFlows[:3], shows: "far0 020000000007",
			undo: "ip neighbour replace 192.0.2.2 dev card0 lladdr 02:00:00:00:00:02",
		},
		{change: "ip rule add to 10.9.0.0/16 prohibit", undo: "ip rule del to 10.9.0.0/16", ends: testFlows},
		{change: "ip link set card0 mtu 1450", undo: "ip link set card0 mtu 1500", ends: testFlows},
		{change: "conntrack -U -p udp -s 100.64.0.2 --mark 5", ends: testFlows[1:2], stays: testFlows[2:]},
		{change: "conntrack -D -p udp -s 100.64.0.2", ends: testFlows[1:2], stays: testFlows[2:]},
		{change: "tc qdisc add dev tun0 root pfifo", undo: "tc qdisc del dev tun0 root", ends: testFlows, obstacle: "qdisc pfifo"},
		{change: "ip xfrm policy add src 10.9.0.0/16 dir in action block", undo: "ip xfrm policy flush", ends: testFlows, obstacle: "IPsec"},
	} {
		r.shell(c.change)
		switch obstacle := r.step().Obstacle; {
		case c.obstacle == "" && obstacle != nil:
			t.Errorf("after %s, the obstacle is %q, want none", c.change, obstacle)
		case c.obstacle != "" && (obstacle == nil || !strings.Contains(obstacle.Error(), c.obstacle)):
			t.Errorf("after %s, the obstacle is %v, want %q in it", c.change, obstacle, c.obstacle)
		}
		r.expect(c.change, inKernel, inKernel, c.ends...)
		r.expect(c.change, offloaded, offloaded, c.stays...)
		r.busy(true, testFlows...)
		if c.obstacle != "" {
			r.expect(c.change+", later", inKernel, inKernel, testFlows...)
		} else if o := r.out(udp4, usual); o.way() != offloaded || !strings.HasPrefix(o.lines[0], c.shows) {
			t.Errorf("%s, later: the way is %s and the frames are %.60q, want offloaded and the prefix %q", c.change, o.way(), o.lines, c.shows)
		}
		r.shell(c.undo)
		r.busy(true, testFlows...)
		r.expect(c.change+", undone", offloaded, offloaded, testFlows...)
	}
}

// TestUnreportedChanges checks that the leases are short where the kernel reports no change.
func TestUnreportedChanges(t *testing.T) {
	testenv.SkipUnlessLong(t, "it waits for leases to end")
	for name, c := range map[string]struct{ program, before, unreported string }{
		"legacy":    {"iptables-legacy", "iptables-legacy -L", "iptables-legacy"},
		"ipset":     {"ipset", "ipset create banned hash:ip", "ipset"},
		"no events": {"sh", "echo 0 >/proc/sys/net/netfilter/nf_conntrack_events", ""},
	} {
		t.Run(name, func(t *testing.T) {
			testenv.NeedPrograms(t, c.program)
			r := newRig(t)
			if s := r.step(); s.Unreported != "" {
				t.Errorf("at first, Unreported = %q, want none", s.Unreported)
			}
			r.shell(c.before)
			r.begin(testFlows...)
			r.busy(true, testFlows...)
			s := r.step()
			if s.Unreported != c.unreported {
				t.Errorf("Unreported = %q, want %q", s.Unreported, c.unreported)
			}
			if s.Flows != len(testFlows) {
				t.Errorf("%d flows have a lease, want %d", s.Flows, len(testFlows))
			}
			for _, f := range r.leases.flows {
				if left := max(f.lease.in, f.lease.out) - now(); left > ShortLease {
					t.Errorf("%v has a lease for %v, want at most %v", f.id.tracked(), left, ShortLease)
				}
			}
			time.Sleep(ShortLease + 2*settleTime)
			r.expect("after the lease", inKernel, inKernel, testFlows...)
			r.step()
			r.expect("renewed", offloaded, offloaded, testFlows...)
		})
	}
}

// TestNoRenewalByOffloadedPackets checks that the witness ignores the packets that have bypassed the rules.
func TestNoRenewalByOffloadedPackets(t *testing.T) {
	r := offloading(t)
	for _, f := range r.leases.flows {
		if s := r.programs.sightings.get(f.inbound.wire.reversed()); s.at+Lease != f.lease.out {
			t.Errorf("%v: an offloaded packet was sighted", f.id.tracked())
		}
	}
}

// TestSecondSender checks that a sender that the host refuses gets no lease from the packets of the accepted sender.
func TestSecondSender(t *testing.T) {
	r := newRig(t)
	forged := framed(udp4.inbound(usual))
	forged[frameHeaders-3] = 9 // the last byte of the sender's MAC address
	for range 2 * minPackets {
		if o := r.arrive(0, forged); o.way() != dropped {
			t.Fatalf("the second sender's packet takes the way %q, want it dropped", o.way())
		}
		r.out(udp4, usual)
		r.in(udp4, usual)
		r.step()
	}
}

// TestTCPReturnsToTheKernel checks what conntrack knows about a connection of which it has missed much.
func TestTCPReturnsToTheKernel(t *testing.T) {
	r := offloading(t)
	r.shell(rule("forward", "ct state invalid drop"))
	r.busy(true, tcp4)
	r.out(tcp4, shape{payload: 1300}) // larger than the lease allows; conntrack waits five minutes for the acknowledgement
	r.step()
	if entry, _ := r.leases.tracker.Find(r.leases.flows[0].id.tracked()); entry.Timeout < 24*time.Hour {
		t.Errorf("the conntrack entry ends in %v, want at least 24h", entry.Timeout)
	}
	far := shape{payload: 1350, seq: 3 << 30, ack: 3 << 30}
	if out, in := r.out(tcp4, far).way(), r.in(tcp4, far).way(); out != inKernel || in != inKernel {
		t.Errorf("after 3 GB the ways are out %s, in %s; want both through the kernel", out, in)
	}
	r.step()
	if way := r.in(tcp4, shape{flags: stack.TCPFlagRst, seq: far.seq}); way.way() != inKernel || !strings.HasPrefix(way.lines[0], "engine") {
		t.Errorf("the reset takes the way %q to %q, want it through the kernel to the engine", way.way(), way.lines)
	}
	if s := r.step(); s.Flows != 0 {
		t.Errorf("after the reset, %d flows have a lease, want none", s.Flows)
	}
}

// TestDeadConnection checks that the entry of a connection whose device has vanished keeps its short lifetime.
func TestDeadConnection(t *testing.T) {
	testenv.SkipUnlessLong(t, "it needs another rig")
	r := offloading(t)
	r.step()
	for _, f := range r.leases.flows {
		f.lease.seen[fromEngine] -= 2 * Lease
	}
	r.in(tcp4, shape{payload: 1300})
	r.step()
	r.leases.stop()
	var h header
	h.parse(tcp4.outbound(usual))
	if entry, ok := r.leases.tracker.Find(h.tracked()); !ok || entry.Timeout > 5*time.Minute {
		t.Errorf("the conntrack entry is found: %t, and ends in %v; want it found, and at most 5m", ok, entry.Timeout)
	}
}

// TestFiltersAfterTheGate checks that a flow returns to the kernel if the card's filters keep its diverted packets from the ring.
func TestFiltersAfterTheGate(t *testing.T) {
	testenv.SkipUnlessLong(t, "it needs another rig")
	r := offloading(t)
	for _, text := range []string{"meta mark set 5", "meta pkttype other drop"} {
		r.shell("nft 'table netdev extra { chain c { type filter hook ingress device card0 priority 0; " + text + "; }; }'")
		r.busy(true, testFlows...)
		r.step()
		r.expect(text, offloaded, inKernel, testFlows...)
		r.shell("nft delete table netdev extra")
	}
}

// TestLostNotifications checks that an overflow of notifications ends all flows.
func TestLostNotifications(t *testing.T) {
	testenv.SkipUnlessLong(t, "it needs another rig")
	r := offloading(t)
	r.shell(`for i in $(seq 2000); do echo route add 10.$((i / 256)).$((i % 256)).0/24 via 192.0.2.2; done | ip -batch -`)
	r.step()
	r.expect("after an overflow", inKernel, inKernel, testFlows...)
}

// TestHelper checks that a flow stays in the kernel if a conntrack helper reads it.
func TestHelper(t *testing.T) {
	testenv.SkipUnlessLong(t, "it needs a kernel with the FTP helper")
	r := newRig(t)
	if out, err := exec.Command("nft", `table inet extra { ct helper ftp { type "ftp" protocol tcp; }
		chain c { type filter hook prerouting priority 0; tcp dport 443 ct helper set "ftp"; }; }`).CombinedOutput(); err != nil {
		testenv.MissingOptional(t, "this test needs the kernel's helper for FTP: %v: %s", err, out)
	}
	r.begin(tcp4)
	r.busy(true, tcp4)
	r.expect("with a helper", inKernel, inKernel, tcp4)
}
