package core

import (
	"slices"
	"testing"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
)

// survivor is a Core with two peers. The first peer has served all devices and has just exited.
type survivor struct {
	*loneCore
	dead, other *placement.Table // the tables of the two peers
}

var deadPeer, otherPeer = gateway.ID{2}, gateway.ID{3}

func newSurvivor(devices int) *survivor {
	s := &survivor{
		loneCore: newLoneCore(),
		dead:     placement.NewTable(deadPeer, 1, nil),
		other:    placement.NewTable(otherPeer, 1, nil),
	}
	s.activity.HasImport = true
	s.table.Subscribe(func(rows []placement.Session) { s.input(RemoteRows(rows)) })
	for i := range devices {
		s.confirmAtDead(i)
	}
	s.pull(s.dead)
	s.peerServes(otherPeer)
	s.peerExits(deadPeer)
	return s
}

func (s *survivor) confirmAtDead(device int) {
	key := model.Key{byte(device), byte(device >> 8), 1}
	s.dead.ConfirmBatched(placement.Session{Device: key, Endpoint: loneEndpoint, Handshake: s.clock}, 1)
	s.dead.Publish()
}

func (s *survivor) pull(from *placement.Table) {
	for part := range from.Delta(s.table.Digest()) {
		must(s.table.Merge(part))
	}
}

// passBesidePeer lets time pass, while the other peer sends heartbeats.
func (s *survivor) passBesidePeer(d time.Duration) {
	for end := s.clock.Add(d); s.clock.Before(end); {
		s.peerServes(otherPeer)
		s.pass(50 * time.Millisecond)
	}
}

func (s *survivor) takeovers() (n int) {
	for _, e := range emitted[TakeOver](s.loneCore) {
		n += len(e.sessions)
	}
	return n
}

func TestThousandsOfDevicesAreTakenOverOnce(t *testing.T) {
	const (
		devices = 10000
		perStep = 200 // claims of the other peer in 50 ms
	)
	s := newSurvivor(devices)
	theirs := slices.DeleteFunc(s.table.ServedBy(deadPeer), func(row placement.Session) bool {
		return s.successors(row, s.failoverCandidates())[0] != otherPeer
	})
	for rows := range slices.Chunk(theirs, perStep) {
		s.passBesidePeer(50 * time.Millisecond)
		s.other.Claim(rows, s.stamp())
		s.pull(s.other)
	}
	s.passBesidePeer(3 * time.Second)
	if got, want := s.takeovers(), devices-len(theirs); got != want {
		t.Errorf("%d takeovers, want only the %d devices whose first successor is this gateway", got, want)
	}
}

func TestSecondSuccessorWaitsByTheNumberOfDevices(t *testing.T) {
	for _, c := range []struct {
		name    string
		devices int
		lateRow bool
		wait    time.Duration
	}{
		{name: "few devices", devices: 20, wait: 500 * time.Millisecond},
		{name: "many devices", devices: 10000, wait: 2500 * time.Millisecond},
		{name: "a late row does not restart the wait", devices: 10000, lateRow: true, wait: 2500 * time.Millisecond},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := newSurvivor(c.devices)
			if c.lateRow {
				s.dead.SetSilent(s.table.ServedBy(deadPeer)[0].Device, s.clock)
				s.pull(s.dead)
			}
			s.passBesidePeer(c.wait)
			if got := s.takeovers(); got == c.devices {
				t.Errorf("all %d devices are taken over within %v, want only those of the first rank", got, c.wait)
			}
			s.passBesidePeer(100 * time.Millisecond)
			if got := s.takeovers(); got != c.devices {
				t.Errorf("%d takeovers just after %v, want %d", got, c.wait, c.devices)
			}
		})
	}
}
