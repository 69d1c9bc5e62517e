//go:build lab

package lab_test

import (
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"gatemesh/node/lab/labtest"
)

// spreadAfter is how long a change may take from one gateway to all.
const spreadAfter = 300 * time.Millisecond

// TestLabConfigSpread adds, disables and removes devices at gateway 2, and checks each time that gateways 1 and 3 apply
// it.
func TestLabConfigSpread(t *testing.T) {
	patient(t)
	lab := newLab(t)
	gws := threeGateways(t, lab)
	probes := []*probe{
		{lab: lab, at: gws[0], Client: lab.Client("probe1", gws[1].AddDevice("probe1").Quiet())},
		{lab: lab, at: gws[2], Client: lab.Client("probe3", gws[1].AddDevice("probe3").Quiet())},
	}
	for _, p := range probes {
		p.Up()
	}
	trials := size(10, 100)
	for trial := range trials {
		// Both probes at once, because each device is tried at one gateway only.
		for i, p := range probes {
			p.enrol(gws[1], fmt.Sprintf("trial%d-%d", trial, i))
		}
		each(probes, (*probe).tryAdded)
		for _, p := range probes {
			lab.Must(p.served, "%s serves %s after it was added", p.at.Name, p.device)
			p.revoke(gws[1], trial%2 == 0)
		}
		each(probes, (*probe).tryRevoked)
		for _, p := range probes {
			if p.err != nil {
				t.Fatal(p.err)
			}
			lab.Must(p.shutOut, "%s ends the session of %s and refuses its handshake after it was revoked", p.at.Name, p.device)
		}
		if t.Failed() {
			return // each further trial would wait for recoverLimit
		}
	}
	var table labtest.Table
	table.Row("at", "trials", "answered when added", "first ping p50", "max", "session ended when revoked", "refused when revoked")
	for _, p := range probes {
		table.Row(p.at.Name, trials, p.answered, p.first.P(.5), p.first.P(1), p.ended, p.refused)
		lab.Measure(p.answered == trials, "%s answers a device %v after it was added: %d of %d", p.at.Name, spreadAfter, p.answered, trials)
		lab.Measure(p.refused == trials, "%s refuses a device %v after it was revoked: %d of %d", p.at.Name, spreadAfter, p.refused, trials)
	}
	t.Log(&table)
	want := enrolled(gws[1])
	for _, p := range probes {
		lab.Eventually(recoverLimit, p.at.Name+" has the same devices", func() bool { return cmp.Equal(want, enrolled(p.at)) })
	}
}

// probe is a client that acts as one device after the other, at one gateway.
type probe struct {
	*labtest.Client
	lab *labtest.Lab
	at  *labtest.Gateway

	device  string
	conf    labtest.Config
	changed time.Time // when the last change was acknowledged
	err     error     // of the lab's own tools; a refused handshake is no error

	served, shutOut bool // in this trial, within recoverLimit

	answered, ended, refused int // trials in which that was so after spreadAfter
	first                    labtest.Durations
}

// each calls fn for all probes at once.
func each(probes []*probe, fn func(*probe)) {
	var wg sync.WaitGroup
	for _, p := range probes {
		wg.Go(func() { fn(p) })
	}
	wg.Wait()
}

// enrol makes the probe a new device.
func (p *probe) enrol(g *labtest.Gateway, name string) {
	p.device = name
	p.conf = g.AddDevice(name).Quiet().Toward(p.at.Public())
	p.changed = time.Now()
	p.Configure(p.conf)
}

// revoke disables or removes the device.
func (p *probe) revoke(g *labtest.Gateway, disable bool) {
	command := "remove"
	if disable {
		command = "disable"
	}
	g.CLI("device", command, p.device)
	p.changed = time.Now()
}

// tryAdded begins a handshake when the device should be known, and goes on until the device is served.
func (p *probe) tryAdded() {
	p.lab.Observe(time.Until(p.changed.Add(spreadAfter)))
	rtt, err := p.PingOnce(inner, time.Second)
	if err == nil {
		p.answered++
		p.first = append(p.first, rtt)
	}
	p.served = err == nil || p.lab.Within(recoverLimit, func() bool { return answersPing(p.Node, inner.String()) })
}

// tryRevoked continues the old session and starts a new one when the device should be refused. It repeats each attempt
// until the gateway refuses.
func (p *probe) tryRevoked() {
	p.lab.Observe(time.Until(p.changed.Add(spreadAfter)))
	ended := p.sessionEnded()
	refused := false
	if ended {
		p.ended++
		refused = p.handshakeRefused()
		if refused {
			p.refused++
		}
	}
	ended = ended || p.lab.Within(recoverLimit, p.sessionEnded)
	p.shutOut = ended && (refused || p.lab.Within(recoverLimit, p.handshakeRefused))
}

func (p *probe) sessionEnded() bool {
	_, err := p.PingOnce(inner, 200*time.Millisecond)
	return err != nil
}

// handshakeRefused drops the client's keys, and reports whether its next handshake stays unanswered.
func (p *probe) handshakeRefused() bool {
	p.err = errors.Join(p.err, p.TryConfigure(p.conf))
	_, pingErr := p.PingOnce(inner, 500*time.Millisecond)
	peers, err := p.TryPeers()
	p.err = errors.Join(p.err, err)
	answered := slices.ContainsFunc(peers, func(p labtest.PeerState) bool { return !p.LastHandshake.IsZero() })
	return pingErr != nil && len(peers) > 0 && !answered
}
