package core

import (
	"container/heap"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"reflect"
	"slices"
	"strings"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/vpn"
)

// The simulator runs real cores, session tables, views and fences in one goroutine, on a simulated clock. The engine, the mesh, the
// clients and the network are models. All that happens follows from a script (see sim_script_test.go) and the seed in that script.

// sim is one run of a script.
type sim struct {
	now    time.Time
	rnd    *rand.Rand
	events eventHeap
	order  uint64

	hosts      []*host
	devices    []*simDevice
	networks   []simNetwork
	settings   *Settings
	addressing addressing
	capacity   int
	budget     int // X25519 operations per second and gateway; 0: unlimited

	faults faults
	loss   int           // percent of the datagrams
	delay  time.Duration // maximum one-way delay, beyond a millisecond

	healthy []*host     // according to the load balancer
	holder  *simGateway // receives what is sent to the virtual address
	unheld  time.Time   // since when there is no holder
	term    uint32      // of the last claim of the virtual address

	runs     uint64
	keys     uint32
	messages []message
	acted    int // number of steps that have sent something, or changed a session
	moves    int // number of times that a gateway has begun to send to a device
	phases   [][]Phase
	counts   map[string]int // what the command "atmost" bounds

	tracing bool
	trace   []string
	failure string // the first
}

type event struct {
	at      time.Duration // since startTime
	order   uint64
	process *simGateway // nil: none
	run     func()
}

type eventHeap []event

func (h eventHeap) Len() int      { return len(h) }
func (h eventHeap) Swap(i, j int) { h[i], h[j] = h[j], h[i] }
func (h *eventHeap) Push(any)     {} // see sim.schedule
func (h *eventHeap) Pop() any     { return nil }

func (h eventHeap) Less(i, j int) bool {
	return h[i].at < h[j].at || (h[i].at == h[j].at && h[i].order < h[j].order)
}

// schedule runs a function later. If it belongs to a process, it waits while that process is frozen, and ends with the process.
func (s *sim) schedule(after time.Duration, process *simGateway, run func()) {
	s.order++
	s.events = append(s.events, event{s.now.Sub(startTime) + max(after, 0), s.order, process, run})
	heap.Fix(&s.events, len(s.events)-1)
}

// runUntil lets time pass until the limit, the first failure, or until done returns true. It reports whether done did.
func (s *sim) runUntil(limit time.Duration, done func() bool) bool {
	end := s.now.Sub(startTime) + max(limit, 0)
	for sameTime := 0; s.failure == "" && s.events[0].at <= end; sameTime++ {
		if done != nil && done() {
			return true
		}
		e := s.events[0]
		last := len(s.events) - 1
		s.events[0] = s.events[last]
		s.events = s.events[:last]
		heap.Fix(&s.events, 0)
		if at := startTime.Add(e.at); at.After(s.now) {
			s.now = at
			sameTime = 0
		} else if sameTime > 10_000 {
			s.failf("time stands still")
		}
		switch g := e.process; {
		case g != nil && g.process != g:
		case g != nil && g.frozen:
			g.waiting = append(g.waiting, e.run)
		default:
			e.run()
		}
	}
	s.now = startTime.Add(end)
	return false
}

func (s *sim) wait(d time.Duration) { s.runUntil(d, nil) }

func (s *sim) newKey() *simKey {
	s.keys++
	return &simKey{index: s.keys, born: s.now}
}

// gateway returns the host of a gateway, or nil for the zero ID.
func (s *sim) gateway(id gateway.ID) *host {
	if id.IsZero() {
		return nil
	}
	return s.hosts[id[0]-1]
}

func (s *sim) deviceOf(k model.Key) *simDevice { return s.devices[int(k[2])<<8|int(k[0])] }

func (s *sim) tracef(format string, args ...any) {
	if s.tracing {
		s.trace = append(s.trace, fmt.Sprintf("%8.3f ", s.now.Sub(startTime).Seconds())+fmt.Sprintf(format, args...))
	}
}

func (s *sim) failf(format string, args ...any) {
	if s.failure == "" {
		s.failure = fmt.Sprintf(format, args...)
		s.tracef("FAILURE: %s", s.failure)
	}
}

// afterStep traces a step of a core, and checks what must hold after each step. The engine checks the rest when it sends: no counter
// is used twice, nothing passes a closed fence, and no revoked device is served.
func (s *sim) afterStep(g *simGateway, in Input, effects []Effect) {
	acted := slices.ContainsFunc(effects, isAction)
	if acted {
		s.acted++
	}
	if _, beat := in.(Heartbeat); beat && !acted {
		return
	}
	for _, d := range s.devices {
		record := g.core.peek(d.key)
		if was := &s.phases[g.n][d.n]; *was != record.phase {
			if record.phase.sends() && !was.sends() {
				s.countMove(d, g.host)
			}
			*was = record.phase
			if s.tracing && len(record.history) > 0 {
				s.tracef("%s: %s is %v: %s", g.name, d.name, record.phase, g.explain(record.history[len(record.history)-1]))
			}
		}
		if row, _ := g.table.Latest(d.key); record.phase.sends() && len(g.merged) == 0 && row.Gateway != g.id && !row.Released {
			s.failf("%s sends to %s, although %s has a higher row", g.name, d.name, s.gateway(row.Gateway).name)
		}
		if g.updatesWrongSuccessor(d) {
			s.failf("%s relies on the copy of %s at %s, but sends the flows elsewhere", g.name, d.name, s.nameOf(record.standby.holder))
		}
	}
	if s.tracing {
		s.traceEffects(g, in, effects)
	}
}

// countMove records that a gateway begins to send to a device.
func (s *sim) countMove(d *simDevice, to *host) {
	s.moves++
	if d.sender != nil && d.sender != to {
		s.counts["moves"]++
	}
	d.sender = to
}

// updatesWrongSuccessor reports whether the core is content with a standby copy that the engine does not keep up to date.
func (g *simGateway) updatesWrongSuccessor(d *simDevice) bool {
	record := g.core.peek(d.key)
	session := g.devices[d.n].session
	if session == nil || !record.phase.sends() || record.standby.holder.IsZero() || record.standby.incarnation == session.successor {
		return false
	}
	for _, p := range g.core.gateways {
		if p.copying || p.transfer != nil {
			return false
		}
	}
	return true
}

func isAction(e Effect) bool {
	switch e.(type) {
	case Handshake, TakeOver, Pause, Drop, Transfer, Forward, Copy, Confirmed, SendInitiation, Partition, Reroute:
		return true
	}
	return false
}

func (g *simGateway) explain(t transition) string {
	return strings.NewReplacer("SELF", g.name, "GATEWAY", g.nameOf(t.other.Value())).Replace(t.reason.String())
}

func (s *sim) traceEffects(g *simGateway, in Input, effects []Effect) {
	if e, ok := in.(PeerEvent); ok && e.Kind.String() != "heartbeat" {
		s.tracef("%s: %s is %v", g.name, s.gateway(e.ID).name, e.Kind)
	}
	for _, e := range effects {
		switch e := e.(type) {
		case Handshake:
			history := g.core.peek(e.Device).history
			s.tracef("%s: initiates with %s%s: %s", g.name, s.deviceOf(e.Device).name, s.routeText(e.Route), g.explain(history[len(history)-1]))
		case Confirmed:
			s.tracef("%s: confirms %s%s with key %d", g.name, s.deviceOf(e.Device).name, s.routeText(through(e.Proxy, placement.Session(e))), e.Index)
		case Steered:
			s.tracef("%s: steers %s to %s", g.name, s.deviceOf(e.Device).name, s.gateway(e.To).name)
		case Copy:
			s.tracef("%s: copies %d sessions to %s", g.name, len(e.Devices), s.gateway(e.To.Node).name)
		case Partition:
			s.tracef("%s: partition state %d %s", g.name, g.core.policy().State, flagsOf(e))
		}
	}
}

func (s *sim) routeText(r vpn.Route) (text string) {
	if r.Addr.IsValid() {
		text = " at " + r.Addr.String()
	}
	if proxy := s.gateway(r.Proxy); proxy != nil {
		text += " through " + proxy.name
	}
	return text
}

// flagsOf lists the fields that are set.
func flagsOf(p Partition) (set []string) {
	for field, value := range reflect.ValueOf(p).Fields() {
		if value.Bool() {
			set = append(set, field.Name)
		}
	}
	return set
}

// Bounds of the time that the cluster takes to converge after the last repair.
const (
	// answeredWithin is what a device needs with one plain WireGuard server: it gives up on its keys after 15 s, and repeats its
	// initiation after 5 s. The gateways get 5 s to start and link. If the gateway that was given the initiation has had no answer,
	// another retry is needed.
	answeredWithin = 30 * time.Second
	// settledWithin also covers the return of devices to the gateways that have failed, and an idle device's next keepalive.
	settledWithin = stableAfter + keepalive + 15*time.Second
	stableTime    = 10 * time.Second
)

// converge ends all faults, and checks that each device is soon answered, and then has exactly one serving gateway and
// stays there.
func (s *sim) converge() {
	s.repair()
	began := s.now
	silent := func(d *simDevice) bool { return !d.revoked && !d.idle && !d.answered.After(began.Add(time.Second)) }
	limit := answeredWithin
	if slices.ContainsFunc(s.devices, func(d *simDevice) bool { return !d.configured.IsValid() }) {
		limit += keepalive + slowDialRetry // only a gateway can end the silence
	}
	if !s.runUntil(limit, func() bool { return !slices.ContainsFunc(s.devices, silent) }) && s.failure == "" {
		s.failf("%s has no answer %v after the last repair", s.devices[slices.IndexFunc(s.devices, silent)].name, limit)
	}
	s.wait(began.Add(stableAfter + 5*time.Second).Sub(s.now))
	for wrong := "?"; wrong != "" && s.failure == ""; {
		if s.now.Sub(began) > limit+settledWithin {
			s.failf("not converged %v after the last repair: %s", limit+settledWithin, wrong)
		}
		wrong = s.observeStability()
	}
}

// observeStability lets stableTime pass, and returns what was not stable in that time.
func (s *sim) observeStability() (wrong string) {
	s.resetOutages()
	moves := s.moves
	s.wait(stableTime)
	for _, d := range s.devices {
		if !d.revoked && !d.idle && d.longestOutage() > 3*pingInterval {
			return fmt.Sprintf("%s had no answer for %v", d.name, d.longestOutage())
		}
		if wrong := s.checkServing(d); wrong != "" {
			return wrong
		}
	}
	if s.moves != moves {
		return "devices keep moving"
	}
	return ""
}

// checkOwner returns how the gateways disagree about a device.
func (s *sim) checkServing(d *simDevice) (wrong string) {
	serving, served := s.hosts[0].process.table.Serving(d.key)
	if served == d.revoked && (d.revoked || !d.idle) {
		return fmt.Sprintf("%s is revoked: %t, and has a serving gateway: %t", d.name, d.revoked, served)
	}
	for _, h := range s.hosts {
		if row, _ := h.process.table.Serving(d.key); row != serving {
			return fmt.Sprintf("%s and %s have different rows for %s", s.hosts[0].name, h.name, d.name)
		}
		switch phase := h.process.core.peek(d.key).phase; {
		case phase == None && h.id != serving.Gateway, phase == Active && h.id == serving.Gateway:
		case d.idle && !d.revoked && phase.sends() == (h.id == serving.Gateway): // the gateways find out when the device next sends
		default:
			return fmt.Sprintf("%s is %v at %s, and its serving gateway is %v", d.name, phase, h.name, s.nameOf(serving.Gateway))
		}
	}
	return ""
}

// majority returns the running gateways that are all linked to each other and to no others, if they are most of all gateways.
func (s *sim) majority() []*host {
	running := slices.DeleteFunc(slices.Clone(s.hosts), func(h *host) bool { return !h.runs() })
	linkedTo := func(h *host) []*host {
		return slices.DeleteFunc(slices.Clone(running), func(to *host) bool { return to != h && !adjacent(h, to) })
	}
	for _, h := range running {
		group := linkedTo(h)
		closed := !slices.ContainsFunc(group, func(h *host) bool { return !slices.Equal(linkedTo(h), group) })
		if closed && 2*len(group) > len(s.hosts) {
			return group
		}
	}
	return nil
}

// awaitMajority checks that the majority, if there is one, serves each device within the limit although the faults last, and again
// a few seconds later. In between, a gateway of the smaller side may take a device for its peer test.
func (s *sim) awaitMajority(limit time.Duration) {
	group := s.majority()
	if group == nil {
		return
	}
	for range 2 {
		s.wait(time.Second) // until the fault has been detected
		since := s.now
		waiting := slices.Clone(s.devices)
		served := func(d *simDevice) bool {
			return d.answered.After(since) && slices.ContainsFunc(group, func(h *host) bool { return h.process.core.peek(d.key).phase.sends() })
		}
		s.runUntil(limit-time.Second, func() bool {
			waiting = slices.DeleteFunc(waiting, served)
			return len(waiting) == 0
		})
		if len(waiting) > 0 {
			s.failf("the majority does not serve %s", waiting[0].name)
		}
		s.wait(3 * time.Second)
	}
}

func (s *sim) nameOf(id gateway.ID) string {
	if h := s.gateway(id); h != nil {
		return h.name
	}
	return "none"
}

func (s *sim) resetOutages() {
	for _, d := range s.devices {
		d.outage = 0
		for i := range d.reach {
			d.reach[i].outage = 0
		}
	}
}

// repair ends all faults.
func (s *sim) repair() {
	s.loss = 0
	for _, h := range s.hosts {
		s.heal(h)
	}
}

// heal ends the faults of one host, and starts its gateway.
func (s *sim) heal(h *host) {
	s.noteFault()
	h.deaf = false
	h.noDevices = false
	h.noFrames = false
	clear(h.cut)
	for _, other := range s.hosts {
		other.cut[h.n] = 0
	}
	g := h.process
	if g == nil || g.own.stopping() || h.version != 0 {
		h.version = 0
		s.start(h)
		return
	}
	g.starved = false
	g.overloaded = false
	g.hangs = false
	g.stutters = false
	g.paused = time.Time{}
	g.thaw()
	if g.own.Duty == Draining {
		g.drain(false)
	}
}

func (s *sim) addHost(standby bool, site string) {
	n := len(s.hosts)
	h := &host{
		n:       n,
		name:    string(rune('a' + n)),
		id:      gateway.ID{byte(n + 1), byte(s.rnd.Uint32())},
		addr:    netip.AddrFrom4([4]byte{192, 0, 2, byte(n + 1)}),
		standby: standby,
		routes:  map[model.Key]model.LastRoute{},
		revoked: make([]bool, maxSimDevices),
		cut:     make([]ports, maxSimHosts),
		sentTo:  map[*simDevice]time.Time{},
	}
	member := model.Gateway{Name: h.name, Site: site, Public: netip.AddrPortFrom(h.addr, wireGuardPort).String()}
	if s.addressing == balancerAddressing || s.addressing == announcedAddressing {
		b := Balancer{Address: netip.AddrPortFrom(balancerAddr, wireGuardPort).String(), Checked: true}
		if s.addressing == announcedAddressing {
			b.Announced = balancerAddr
		}
		s.settings.Balancers[h.id] = b
		member.Public = b.Address
	}
	s.hosts = append(s.hosts, h)
	s.settings.Members[h.id] = member
	s.phases = append(s.phases, make([]Phase, maxSimDevices))
	s.settings.Admissions = append(s.settings.Admissions, Admission{h.id, startTime.Add(time.Duration(n-maxSimHosts) * time.Hour)})
}

const (
	maxSimHosts   = 5
	maxSimDevices = 1024
)
