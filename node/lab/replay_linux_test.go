//go:build lab

package lab_test

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"gatemesh/node/lab/labtest"
)

// TestLabReplay records what stock devices send to every gateway, and replays all of it from another address to every
// gateway: before and after a takeover, and once more. Nothing is answered, no session moves, and no gateway forwards a
// packet twice.
func TestLabReplay(t *testing.T) {
	patient(t)
	lab := newLab(t)
	gws := threeGateways(t, lab)
	host := lab.Host("host")
	c := newCrowd(lab, gws[0], size(9, 60))
	r := &replay{lab: lab, gws: gws, attacker: lab.Attacker("attacker", 40)}
	for _, g := range gws {
		r.initiations = append(r.initiations, g.RecordMessages(labtest.WireGuardPort, labtest.Initiation))
		r.data = append(r.data, g.RecordMessages(labtest.WireGuardPort, labtest.Data))
		r.responses = append(r.responses, recordResponses(g))
	}
	echoes := host.RecordEchoes()
	c.target = host.LAN
	c.up(t, size(time.Second, 3*time.Second), pingEvery)
	// On a busy machine wireguard-go may initiate again 5 s after a successful handshake. The kill must not coincide with that:
	// an initiation that reached only the dead gateway is new to the cluster, so the attacker's copy would be answered.
	lab.Observe(6 * time.Second)

	var table labtest.Table
	table.Row("when", "initiations sent again", "data sent again", "answered", "cookies", "initiations to the attacker", "data diverted", "sessions moved", "packets let through twice")
	var sum replayed
	play := func(when string) {
		got := r.play(t, c, when)
		got.twice = twice(echoes)
		table.Row(when, got.initiations, got.data, got.answers, got.cookies, got.asked, got.diverted, got.moved, got.twice)
		sum.answers += got.answers
		sum.diverted += got.diverted
		sum.moved += got.moved
		sum.twice = got.twice
	}
	play("before")
	serving, counts := c.servingGateways(t, gws)
	victim := largest(counts)
	gws[victim].Kill()
	at := time.Now()
	r.dead = gws[victim]
	for i, p := range c.pingers {
		if serving[i] == victim {
			lab.Eventually(recoverLimit, c.devices[i].Name+" is taken over", func() bool { return p.Answered(at) > 0 })
		}
	}
	play("just taken over")
	lab.Observe(size(3*time.Second, 10*time.Second)) // keys are renewed
	play("later")
	gws[victim].Start()
	gws[victim].WaitReady()
	waitOneCluster(lab, gws)
	r.dead = nil
	play("when it is back")

	c.waitAnswers(time.Now())
	c.stop()
	t.Log(&table)
	r.logAnswered(t)
	for i, g := range gws {
		initiations, data := r.fromAttacker(r.initiations[i]), r.fromAttacker(r.data[i])
		lab.Must(initiations > 0, "replayed initiations reach %s: %d", g.Name, initiations)
		lab.Must(data > 0, "replayed data messages reach %s: %d", g.Name, data)
	}
	lab.Must(len(echoes.Packets()) > 0, "the LAN host records forwarded packets: %d", len(echoes.Packets()))
	lab.Must(sum.answers == 0, "0 replayed initiations are answered: %d", sum.answers)
	lab.Must(sum.diverted == 0, "0 packets are diverted: %d", sum.diverted)
	lab.Must(sum.moved == 0, "0 sessions move to the attacker: %d", sum.moved)
	lab.Must(sum.twice == 0, "0 packets let through twice by one gateway: %d", sum.twice)
}

// replay is an attacker that records the traffic and has a socket elsewhere.
type replay struct {
	lab               *labtest.Lab
	gws               []*labtest.Gateway
	dead              *labtest.Gateway // nil: none
	attacker          *labtest.Attacker
	initiations, data []*labtest.Recording
	responses         []*labtest.Recording // sent by the gateways
}

// replayed counts what one replay has sent, and what it has caused.
type replayed struct {
	initiations, data int // sent again
	answers, cookies  int
	asked             int // initiations: a new address of a session that was taken over is tried by the next handshake
	diverted, moved   int
	twice             int // echo requests that one gateway forwarded more than once
}

// play sends everything that was recorded so far to every running gateway.
func (r *replay) play(t *testing.T, c *crowd, when string) (got replayed) {
	t.Helper()
	before := r.attacker.Received()
	// The gateways try the trunk of a dead gateway. These initiations are new to its next process, which answers them once.
	// Only a message under the new keys would move the trunk.
	var gateways []netip.Addr
	for _, g := range r.gws {
		gateways = append(gateways, g.Addr)
	}
	initiations := r.payloads(r.initiations, gateways...)
	data := r.payloads(r.data)
	got.initiations = len(initiations)
	got.data = len(data)
	if got.initiations < len(c.devices) {
		t.Errorf("%s: %d initiations were recorded, want at least %d", when, got.initiations, len(c.devices))
	}
	if got.data < len(c.devices) {
		t.Errorf("%s: %d data messages were recorded, want at least %d", when, got.data, len(c.devices))
	}
	for _, g := range r.gws {
		if g == r.dead {
			continue
		}
		r.attacker.Send(g.Public(), initiations)
		r.attacker.Send(g.Public(), data)
	}
	r.lab.Observe(time.Second) // time for answers
	after := r.attacker.Received()
	got.answers = after[labtest.Response] - before[labtest.Response]
	got.asked = after[labtest.Initiation] - before[labtest.Initiation]
	got.cookies = after[labtest.Cookie] - before[labtest.Cookie]
	got.diverted = after[labtest.Data] - before[labtest.Data]
	for _, g := range r.gws {
		if g == r.dead {
			continue
		}
		for _, d := range g.Devices() {
			if at, err := netip.ParseAddrPort(d.Endpoint); err == nil && at.Addr() == r.attacker.Addr {
				got.moved++
			}
		}
	}
	return got
}

// payloads returns the payloads in the recordings, except those from the attacker and from the given addresses.
func (r *replay) payloads(recordings []*labtest.Recording, except ...netip.Addr) (all [][]byte) {
	for _, rec := range recordings {
		for _, p := range rec.Packets() {
			if from := netip.AddrFrom4([4]byte(p[12:])); from != r.attacker.Addr && !slices.Contains(except, from) {
				all = append(all, labtest.Payload(p))
			}
		}
	}
	return all
}

// fromAttacker counts the attacker's packets in a recording.
func (r *replay) fromAttacker(recording *labtest.Recording) (n int) {
	for _, p := range recording.Packets() {
		if netip.AddrFrom4([4]byte(p[12:])) == r.attacker.Addr {
			n++
		}
	}
	return n
}

// recordResponses records the handshake responses that a gateway sends.
func recordResponses(g *labtest.Gateway) *labtest.Recording {
	const responseSize = 92
	return g.Record(labtest.Internet, func(p []byte) bool {
		m := labtest.Payload(p)
		return len(m) == responseSize && m[0] == labtest.Response && netip.AddrFrom4([4]byte(p[12:])) == g.Addr
	})
}

// logAnswered logs, for each response to the attacker, who sent the original initiation and who else got a response.
func (r *replay) logAnswered(t *testing.T) {
	const senderIndex, receiverIndex = 4, 8 // offsets in a message
	routes := func(recordings []*labtest.Recording, offset int) map[[4]byte][]string {
		byIndex := map[[4]byte][]string{}
		for _, rec := range recordings {
			for _, p := range rec.Packets() {
				index := [4]byte(labtest.Payload(p)[offset:])
				byIndex[index] = append(byIndex[index], fmt.Sprint(netip.AddrFrom4([4]byte(p[12:])), ">", netip.AddrFrom4([4]byte(p[16:]))))
			}
		}
		return byIndex
	}
	initiations := routes(r.initiations, senderIndex)
	for index, responses := range routes(r.responses, receiverIndex) {
		if slices.ContainsFunc(responses, func(route string) bool { return strings.HasSuffix(route, ">"+r.attacker.Addr.String()) }) {
			t.Logf("answered replay: initiations %v, responses %v", initiations[index], responses)
		}
	}
}

// twice counts echo requests that a masquerading gateway forwarded more than once.
func twice(r *labtest.Recording) (n int) {
	type passage struct {
		gateway  netip.Addr
		question [8]byte
	}
	seen := make(map[passage]bool)
	for _, p := range r.Packets() {
		gateway, question, _ := labtest.Echo(p)
		if seen[passage{gateway, question}] {
			n++
		}
		seen[passage{gateway, question}] = true
	}
	return n
}
