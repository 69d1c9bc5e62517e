package mesh

import (
	"testing"
	"time"

	"gatemesh/internal/gateway"
)

func TestEvaluatePeer(t *testing.T) {
	const ms = time.Millisecond
	for name, c := range map[string]struct {
		e    evidence
		want peerState
		wait time.Duration
	}{
		"heard":                    {evidence{silence: 100 * ms, witnesses: 1}, peerAlive, 500 * ms},
		"heard, unlinked":          {evidence{silence: 100 * ms}, peerAlive, 500 * ms},
		"far away":                 {evidence{silence: 900 * ms, rtt: 300 * ms}, peerAlive, 300 * ms},
		"silent, no witness":       {evidence{silence: 600 * ms}, peerDead, 0},
		"all silent at once":       {evidence{silence: 700 * ms, othersSilent: 2}, peerAlive, 300 * ms},
		"all silent for long":      {evidence{silence: 1000 * ms, othersSilent: 2}, peerDead, 0},
		"one of two died before":   {evidence{silence: 600 * ms, othersSilent: 1, witnesses: 1}, peerSuspected, witnessTimeout},
		"many late at once":        {evidence{silence: 700 * ms, late: 4, witnesses: 9}, peerAlive, 300 * ms},
		"many late for long":       {evidence{silence: 1000 * ms, late: 4, witnesses: 9}, peerSuspected, witnessTimeout},
		"six witnesses suffice":    {evidence{silence: 601 * ms, witnesses: 99, asked: true, missedBy: 6}, peerDead, 0},
		"a seventh may hear it":    {evidence{silence: 602 * ms, witnesses: 99, asked: true, waited: 2 * ms, missedBy: 6, mayHear: 1}, peerDisputed, 198 * ms},
		"the seventh is silent":    {evidence{silence: 800 * ms, witnesses: 99, asked: true, waited: 200 * ms, missedBy: 6, mayHear: 1}, peerDead, 0},
		"silent, a witness":        {evidence{silence: 600 * ms, witnesses: 1}, peerSuspected, witnessTimeout},
		"witness is slow":          {evidence{silence: 700 * ms, witnesses: 2, asked: true, waited: 100 * ms, missedBy: 1}, peerAlive, 100 * ms},
		"witness does not answer":  {evidence{silence: 800 * ms, witnesses: 2, asked: true, waited: 200 * ms, missedBy: 1}, peerDead, 0},
		"witnesses miss it too":    {evidence{silence: 601 * ms, witnesses: 2, asked: true, waited: ms, missedBy: 2}, peerDead, 0},
		"one hears it":             {evidence{silence: 700 * ms, witnesses: 2, asked: true, waited: 100 * ms, heardBy: 1, missedBy: 1}, peerAlive, 400 * ms},
		"one heard it a while ago": {evidence{silence: 1100 * ms, witnesses: 2, asked: true, waited: 500 * ms, heardBy: 1}, peerSuspected, witnessTimeout},
		"our link is the dead one": {evidence{silence: 2 * time.Second, linked: true, witnesses: 1, asked: true, heardBy: 1}, peerLinkBroken, witnessRetry},
	} {
		t.Run(name, func(t *testing.T) {
			if got, wait := evaluatePeer(c.e); got != c.want || wait != c.wait {
				t.Errorf("evaluatePeer(%+v) = %d, %v, want %d, %v", c.e, got, wait, c.want, c.wait)
			}
		})
	}
}

// Of two links on the same route, the one whose dialer has the lower ID wins. With the same dialer, the newer link wins.
func TestReplacesLink(t *testing.T) {
	low, high := gateway.ID{1}, gateway.ID{2}
	for _, c := range []struct {
		name                 string
		oldDialer, newDialer gateway.ID
		want                 bool
	}{
		{"the lower ID dials", high, low, true},
		{"the higher ID dials", low, high, false},
		{"the same gateway dials again", low, low, true},
	} {
		t.Run(c.name, func(t *testing.T) {
			old := &link{dialer: c.oldDialer, control: &wire{}}
			if got := old.yieldsTo(&wire{}, c.newDialer); got != c.want {
				t.Errorf("yieldsTo() = %t, want %t", got, c.want)
			}
		})
	}
}

func TestSlackOfPeersCountsOnlyIfShared(t *testing.T) {
	for want, slacks := range map[time.Duration][]time.Duration{
		0:               {time.Second},
		2 * time.Second: {3 * time.Second, time.Second, 2 * time.Second},
		MaxSlack:        {time.Minute, time.Minute},
	} {
		var h localHealth
		h.followPeers(slacks)
		if got := h.slack(); got != want {
			t.Errorf("peers with %v: slack %v, want %v", slacks, got, want)
		}
	}
}
