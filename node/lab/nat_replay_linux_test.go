//go:build lab

package lab_test

import (
	"fmt"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"gatemesh/node/lab/labtest"
)

// TestLabNATReplay records all that leaves a home: initiations, handshakes with backup peers, keepalives and data. An attacker
// sends it to every gateway while the device is served, and again after its gateway died. He diverts nothing.
func TestLabNATReplay(t *testing.T) {
	for _, f := range []fileKind{fileNew, fileOld} {
		t.Run(string(f), func(t *testing.T) {
			lab := newLab(t)
			patient(t)
			gws := lopsidedGateways(t, lab, f)
			home := lab.Home("home", labtest.Symmetric)
			attacker := lab.Attacker("attacker", 251)
			recording := home.Outside.Record(labtest.Internet, func(packet []byte) bool {
				return netip.AddrFrom4([4]byte(packet[12:])) == home.Outside.Addr && len(labtest.Payload(packet)) > 0
			})
			r := newResident(gws[0], "victim", home, f)
			waitEnrolled(lab, gws)
			r.boot(t)
			r.waitReply(lab, r.Started)
			replayHome(t, lab, gws, r, attacker, recording)

			// The failover uses the paths that the attacker has tried to divert.
			if servingNames(gws[0])[r.name] == gws[1].Name {
				gws[1], gws[2] = gws[2], gws[1]
			}
			gws[2].Kill()
			r.waitReply(lab, time.Now())
			replayHome(t, lab, gws[:2], r, attacker, recording)
		})
	}
}

func replayHome(t *testing.T, lab *labtest.Lab, gws []*labtest.Gateway, r *resident, attacker *labtest.Attacker, recording *labtest.Recording) {
	t.Helper()
	lab.Observe(2 * time.Second) // paths are reported, and keys copied
	var messages [][]byte
	var recorded labtest.Counts
	for _, packet := range recording.Packets() {
		m := labtest.Payload(packet)
		messages = append(messages, m)
		recorded[m[0]]++
	}
	if recorded[labtest.Initiation] < len(r.Config.Peers) || recorded[labtest.Data] == 0 {
		t.Fatalf("the recording has %v messages by type, want data, and an initiation for each of %d peers", recorded[1:], len(r.Config.Peers))
	}
	before := shownDevice(gws[0], r.name)
	begin := time.Now()
	for range 3 {
		for _, g := range gws {
			attacker.Send(g.Public(), messages)
		}
		lab.Observe(500 * time.Millisecond)
	}
	r.waitReply(lab, time.Now())
	got := attacker.Received()
	t.Logf("by type: %v replayed, %v received", recorded[1:], got[1:])
	// He may get an initiation: a successor cannot tell the last packets to the dead gateway from a device that roams.
	if got[labtest.Data]+got[labtest.Response] > 0 {
		t.Error("the attacker got a response or data")
	}
	after := shownDevice(gws[0], r.name)
	lost := r.ping.Log().LostSince(begin)
	if strings.Contains(fmt.Sprint(after), attacker.Addr.String()) {
		t.Errorf("device show names the attacker: %v", after)
	}
	lab.Must(cmp.Equal(before, after), "device show is unchanged: %s", cmp.Diff(before, after))
	lab.Must(lost == 0, "no ping is lost: %d", lost)
}

// shownDevice returns what `device show` says, without what traffic changes.
func shownDevice(g *labtest.Gateway, name string) (shown map[string]any) {
	g.JSON(&shown, "device", "show", name)
	for _, key := range []string{"rx_bytes", "tx_bytes", "rate", "quality", "last_seen", "last_handshake"} {
		delete(shown, key)
	}
	return shown
}
