package synthetic

import (
	"context"
	"log/slog"
	"maps"
	"math/rand/v2"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/mesh"
	"gatemesh/node/internal/peers"
)

const (
	trialPause    = time.Second      // between two rounds of trials
	checkInterval = 30 * time.Second // between two checks of an exit that no device uses
	maxReached    = 3                // destinations of a network that are remembered for trials
	maxAsked      = 3                // other exits that are asked at once
)

// destination is what a device has wanted to reach.
type destination struct {
	Name string `cbor:"1,keyasint"`
	Port uint16 `cbor:"2,keyasint"` // of TCP; 0: only the name is resolved, because UDP has no handshake
}

// HealthConfig configures a Health. All fields are required, and only Resolve and Dial may block.
type HealthConfig struct {
	Self    gateway.ID
	Live    func() []gateway.ID // the other gateways that are reachable
	Domains func() model.DomainTable
	// Names returns at most limit names that a network is known to have.
	Names func(n model.Network, limit int) []string
	// Resolve returns the permitted addresses of a name, without a cache.
	Resolve func(ctx context.Context, n model.Network, name string) ([]netip.Addr, error)
	Dial    func(ctx context.Context, network, address string) (net.Conn, error)
	Changed func() // called when the state that Fault returns has changed
	Log     *slog.Logger
}

// Health finds out whether this gateway works as the exit of each domain network. It runs a round of trials after a flow has
// failed, and regularly while no flow has succeeded. trials.go says what a round proves.
type Health struct {
	cfg    HealthConfig
	mesh   Mesh
	wakeup chan struct{} // capacity 1

	mu       sync.Mutex // guards the field below
	networks map[string]exitHealth
}

// exitHealth is what is known about this gateway as an exit of one network.
type exitHealth struct {
	// what flows have reached, here or at another exit; the latest first, with different names; never modified
	reached        []destination
	worked, failed time.Time   // when a device's connection last succeeded here, and when a flow last failed
	suspect        destination // what the next round tries first
	due            bool        // a round is wanted
	verdict
}

// withReached returns e with a destination as the latest that was reached.
func (e exitHealth) withReached(to destination) exitHealth {
	others := slices.DeleteFunc(slices.Clone(e.reached), func(d destination) bool { return d.Name == to.Name })
	e.reached = append([]destination{to}, others[:min(len(others), maxReached-1)]...)
	return e
}

func (e exitHealth) isInUse() bool { return time.Since(e.worked) < checkInterval }

// NewHealth returns a Health, which is idle until Attach and Run are called.
func NewHealth(cfg HealthConfig) *Health {
	return &Health{cfg: cfg, wakeup: make(chan struct{}, 1), networks: map[string]exitHealth{}}
}

// Attach registers the handlers with the mesh, which must not be running yet.
func (h *Health) Attach(m Mesh) {
	h.mesh = m
	kindTry.Handle(m, h.onTry)
	kindReached.Handle(m, h.onReached)
}

// DomainsChanged must be called when the result of HealthConfig.Domains may have changed. It does not block.
func (h *Health) DomainsChanged() { loop.Wake(h.wakeup) }

// Fault returns why this gateway does not work as an exit of a network, or nil. With an error, the state is
// [peers.ProbeFailing], or [peers.ProbeDoubtful] if one dead server or name would explain the error too.
func (h *Health) Fault(network string) (peers.ProbeState, error) {
	e := h.get(network)
	return e.state, e.fault
}

func (h *Health) get(network string) exitHealth {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.networks[network]
}

// Note records whether a device's flow has reached a name. The port is 0 unless the flow is a TCP connection. Note does not
// block.
func (h *Health) Note(name string, port uint16, ok bool) {
	n, found := h.cfg.Domains().Match(name)
	if !found {
		return
	}
	to := destination{name, port}
	h.mu.Lock()
	defer h.mu.Unlock()
	e := h.networks[n.Name]
	switch {
	case !ok:
		e.failed = time.Now()
		e.due = true
		if e.state != peers.ProbeFailing { // otherwise the suspect that has shown the fault stays
			e.suspect = to
		}
	case port != 0:
		e = e.withReached(to)
		e.worked = time.Now()
		e.due = e.due || e.fault != nil
	}
	h.networks[n.Name] = e
	if e.due {
		loop.Wake(h.wakeup)
	}
}

// Run judges the exit until ctx ends. It has no timer unless this gateway is an exit of a domain network.
func (h *Health) Run(ctx context.Context) error {
	checked := time.Now()
	for {
		networks := h.followNetworks()
		isCheck := time.Since(checked) >= checkInterval
		if isCheck {
			checked = time.Now()
		}
		var g errgroup.Group
		for _, n := range networks {
			g.Go(func() error {
				if isCheck {
					h.planCheck(ctx, n)
				}
				h.runRound(ctx, n)
				return nil
			})
		}
		_ = g.Wait() // the rounds return no error
		var next <-chan time.Time
		if len(networks) > 0 {
			next = time.After(time.Until(checked.Add(checkInterval)))
			_ = loop.Sleep(ctx, trialPause) // Wait notices the end of ctx
		}
		if !loop.Wait(ctx, h.wakeup, next) {
			return nil
		}
	}
}

// followNetworks returns the networks of which this gateway is an exit, and forgets the others.
func (h *Health) followNetworks() []model.Network {
	own := slices.DeleteFunc(slices.Clone(h.cfg.Domains().Networks()), func(n model.Network) bool {
		return !slices.Contains(n.Via, h.cfg.Self)
	})
	hadFault := false
	h.mu.Lock()
	maps.DeleteFunc(h.networks, func(name string, e exitHealth) bool {
		isGone := !slices.ContainsFunc(own, func(n model.Network) bool { return n.Name == name })
		hadFault = hadFault || (isGone && e.fault != nil)
		return isGone
	})
	h.mu.Unlock()
	if hadFault {
		h.cfg.Changed()
	}
	return own
}

// planCheck asks for a round at an exit that no device uses. The round tries what devices reach through another exit. If
// they use none, it only resolves a name, so that the servers of an idle network get no connections.
func (h *Health) planCheck(ctx context.Context, n model.Network) {
	if e := h.get(n.Name); e.isInUse() && e.fault == nil {
		return
	}
	elsewhere := h.reachedElsewhere(ctx, n)
	names := h.cfg.Names(n, 1)
	h.mu.Lock()
	defer h.mu.Unlock()
	e := h.networks[n.Name]
	for _, to := range slices.Backward(elsewhere) {
		e = e.withReached(to)
	}
	switch {
	case e.due, e.fault != nil: // the suspect stays
	case len(elsewhere) > 0:
		e.suspect = elsewhere[0]
	case len(names) > 0:
		e.suspect = destination{Name: names[0]}
	default:
		return
	}
	e.due = true
	h.networks[n.Name] = e
}

// runRound runs a round of trials, if one is due. A broken exit gets no flows, so it repeats the round until it works.
func (h *Health) runRound(ctx context.Context, n model.Network) {
	h.mu.Lock()
	before := h.networks[n.Name]
	e := before
	e.due = false
	h.networks[n.Name] = e
	h.mu.Unlock()
	if !before.due {
		return
	}
	v := h.judge(ctx, n, before)
	if ctx.Err() != nil {
		return
	}
	h.mu.Lock()
	e = h.networks[n.Name]
	e.verdict = v
	if v.state == peers.ProbeFailing {
		e.suspect = before.suspect
		e.due = true
		loop.Wake(h.wakeup)
	}
	h.networks[n.Name] = e
	h.mu.Unlock()
	if v.state == before.state {
		return
	}
	h.cfg.Changed()
	if v.fault != nil {
		h.cfg.Log.Warn("the servers of a network are out of reach", "network", n.Name, "err", v.fault)
	} else {
		h.cfg.Log.Info("the servers of a network no longer count as out of reach", "network", n.Name)
	}
}

// otherExits returns some of the other exits of a network that are reachable.
func (h *Health) otherExits(n model.Network) []gateway.ID {
	others := slices.DeleteFunc(h.cfg.Live(), func(id gateway.ID) bool { return !slices.Contains(n.Via, id) })
	rand.Shuffle(len(others), func(i, j int) { others[i], others[j] = others[j], others[i] })
	return others[:min(len(others), maxAsked)]
}

// kindReached is the mesh call that asks another exit what it has last reached in a network. The answer is empty unless
// devices use that exit.
const kindReached mesh.Method[string, []destination] = "domain-reached"

func (h *Health) onReached(_ context.Context, _ gateway.ID, network string) ([]destination, error) {
	if e := h.get(network); e.isInUse() {
		return e.reached, nil
	}
	return nil, nil
}

func (h *Health) reachedElsewhere(ctx context.Context, n model.Network) []destination {
	ctx, cancel := context.WithTimeout(ctx, trialPause)
	defer cancel()
	for _, id := range h.otherExits(n) {
		if reached, err := kindReached.Call(ctx, h.mesh, id, n.Name); err == nil && len(reached) > 0 {
			return reached[:min(len(reached), maxReached)]
		}
	}
	return nil
}
