package service

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/node/api"
	"gatemesh/node/internal/monitor/history"
	"gatemesh/node/internal/monitor/verdict"
	"gatemesh/node/internal/peers"
	"gatemesh/node/internal/problem"
	"gatemesh/node/internal/session"
	"gatemesh/node/internal/session/core"
)

// overviewAge is how long an overview is cached. The cache is invalidated sooner if the gateways change, or if anything
// in the store other than devices changes.
const overviewAge = time.Second

// Overview implements [api.ShowOverview]. The slices in the result are shared, and the caller must not modify them.
func (s *Service) Overview(ctx context.Context) (api.Overview, error) {
	r := s.running.Load()
	living := s.sessions.Gateways()
	others := s.cfg.Problems.Peers()
	state := [...]any{s.gatewayVersion(living), s.changes.read().other, len(others)}
	return s.overview.get(ctx, state, overviewAge, func() (api.Overview, error) {
		return s.newOverview(ctx, r, living, others)
	})
}

func (s *Service) newOverview(
	ctx context.Context, r *Running, living []session.Gateway, others map[gateway.ID][]api.Check,
) (o api.Overview, err error) {
	if o.Status, err = s.Status(ctx); err != nil {
		return o, err
	}
	if o.Gateways, err = s.ListGateways(ctx); err != nil {
		return o, err
	}
	conflicts, err := s.indexConflicts(ctx)
	if err != nil {
		return o, err
	}
	c, err := s.verdictInput(ctx, living, o.Status.Problems, others)
	if err != nil {
		return o, err
	}
	verdict.Assess(c, &o)
	name := c.GatewayName
	o.Hint, o.Connections.Hint = s.cfg.FlagAdvice.AddTo(o.Hint), s.cfg.FlagAdvice.AddTo(o.Connections.Hint)
	if o.CanLoseOne {
		o.Because += s.provisos(living, c.Infrastructure)
	}
	o.Moves, o.Conflicts = s.cfg.History.Moves(name), len(conflicts.all)
	o.Problems = allProblems(o.Status, others, name)
	alerts := r.Alerts.Stats()
	o.Alerts = alerts.Warning + alerts.Critical
	o.Branches, o.AlwaysOn = s.presence()
	o.Demo = s.cfg.Demo
	rates := s.load.rates(living)
	o.Now, o.Traffic = rates.sample(s.cfg.Now()).named(name), []api.Traffic{}
	for _, g := range living {
		o.Traffic = append(o.Traffic, api.Traffic{Gateway: name(g.Node), Rx: rates[g.Node].rx, Tx: rates[g.Node].tx})
	}
	return o, nil
}

// verdictInput collects what the verdict depends on. own and others are the problems of this gateway and of its peers.
func (s *Service) verdictInput(
	ctx context.Context, living []session.Gateway, own []api.Check, others map[gateway.ID][]api.Check,
) (verdict.Cluster, error) {
	names := s.store.GatewayNames()
	absent := s.absentGateways(living)
	devices, err := s.deviceNeeds(ctx, living)
	if err != nil {
		return verdict.Cluster{}, err
	}
	in, err := s.infrastructure(s.running.Load())
	if err != nil {
		return verdict.Cluster{}, err
	}
	name := func(n gateway.ID) string { return gatewayName(n, names) }
	problemsOf := func(n gateway.ID) []api.Check {
		if n == s.self {
			return own
		}
		if theirs, known := others[n]; known {
			return theirs
		}
		return []api.Check{unknownProblems(name(n))}
	}
	return verdict.Cluster{
		Self: s.membership.Self().Name, Living: living, Absent: absent, Devices: devices.groups, Infrastructure: in,
		GatewayName: name, DeviceName: s.nameOfDevice, ProblemsOf: problemsOf,
	}, nil
}

// verdictLoop samples the verdict for the table of problems and for the metrics, until ctx ends.
func (s *Service) verdictLoop(ctx context.Context) error {
	for wait := verdict.SamplePeriod / 2; loop.Sleep(ctx, wait) == nil; wait = verdict.SamplePeriod {
		living := s.sessions.Gateways()
		if len(living) == 1 && len(s.absentGateways(living)) == 0 { // a lone gateway promises no failover
			s.trend.Store(&verdict.Trend{Sampled: true})
			continue
		}
		c, err := s.verdictInput(ctx, living, s.cfg.Problems.Recent(ctx), s.cfg.Problems.Peers())
		if err == nil {
			s.trend.Store(new(s.trend.Load().Next(c)))
		} else if ctx.Err() == nil {
			s.log.Warn("cannot assess the failover", "err", err)
			s.trend.Store(&verdict.Trend{})
		}
	}
	return nil
}

// checkFailover reports that the cluster has been unable to lose a gateway for some time.
func (s *Service) checkFailover() []api.Check {
	return s.trend.Load().Check(func() bool {
		running := s.running.Load()
		return running != nil && running.Alerts != nil && running.Alerts.Fires(problem.FailoverUnsafe)
	})
}

// provisos names what the verdict takes from the settings, because no gateway can see it.
func (s *Service) provisos(living []session.Gateway, in verdict.Infrastructure) (text string) {
	var b core.Balancer
	for _, g := range living {
		b = cmp.Or(b, s.sessions.BalancerOf(g.Node))
	}
	if b.Announced.IsValid() {
		text = "; devices return if every gateway's host announces " + b.Announced.String()
	} else if b.Checked {
		text = "; devices return when the load balancer's health check has failed"
	}
	if in.ReturnRoutesMove && slices.ContainsFunc(in.Networks, func(n verdict.Network) bool { return n.Routed }) {
		text += "; the setting " + model.SettingReturnRoutes + " says that the routes back to the devices move"
	}
	return text
}

// absentGateways returns the missing members, sorted by name. It omits a gateway that has gone down since living was
// listed.
func (s *Service) absentGateways(living []session.Gateway) []peers.Gateway {
	missing := s.missingMembers(s.peers.View())
	missing = slices.DeleteFunc(missing, func(g peers.Gateway) bool {
		return slices.ContainsFunc(living, func(l session.Gateway) bool { return l.Node == g.ID })
	})
	slices.SortFunc(missing, func(a, b peers.Gateway) int { return cmp.Compare(a.Name, b.Name) })
	return missing
}

func (s *Service) infrastructure(r *Running) (verdict.Infrastructure, error) {
	gateways := s.fileGateways()
	networks, err := s.store.Networks()
	names := s.store.DNS(nil)
	returns := s.store.AdminSetting(model.SettingReturnRoutes)
	in := verdict.Infrastructure{
		Virtual: s.cfg.Virtual.All(), Names: names, Linked: s.peers.View().Linked(),
		ReturnRoutesMove: returns != model.ReturnStatic,
	}
	for _, g := range gateways {
		in.Gateways = append(in.Gateways, verdict.Member{
			Gateway:    g.Gateway,
			Alive:      g.Alive,
			DialsOut:   s.sessions.DialsOut(g.Node),
			OnInternet: s.sessions.OnInternet(g.Node),
		})
	}
	for _, n := range networks {
		in.Networks = append(in.Networks, verdict.Network{Network: n, Exits: r.Exits(n)})
	}
	return in, err
}

// nameOfDevice returns a device's name, or its key if the device has just been removed.
func (s *Service) nameOfDevice(k model.Key) string {
	d, _ := s.store.Device(k)
	return cmp.Or(d.Name, model.KeyString(k))
}

// deviceNeeds describes the device connections that depend on a single host.
type deviceNeeds struct {
	groups    []verdict.Dependency
	dependent map[model.Key]bool
}

// deviceNeeds returns the devices that depend on a single host. It reads every session, so the result is cached until
// it expires or the gateways change.
func (s *Service) deviceNeeds(ctx context.Context, living []session.Gateway) (deviceNeeds, error) {
	return s.exposure.get(ctx, s.gatewayVersion(living), overviewAge, func() (deviceNeeds, error) {
		d := deviceNeeds{dependent: map[model.Key]bool{}}
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), 2*pollWait) // other callers share the result
		defer cancel()
		d.groups = s.cfg.Assessor.HostDependencies(ctx, living)
		for _, e := range d.groups {
			for _, k := range e.Devices {
				d.dependent[k] = true
			}
		}
		return d, nil
	})
}

const (
	// The time between two samples is the gateway's uptime divided by loadResolution, within these bounds. So a plot
	// since the start is detailed from the first seconds on.
	minLoadPeriod, maxLoadPeriod = time.Second, time.Minute
	loadResolution               = 30
	// maxLoadSamples bounds the samples of a day, of which the first 30 minutes have about 150.
	maxLoadSamples = int(day/maxLoadPeriod) + 150
	maxLoadAnswer  = 288 // maximum number of samples in a response: one per five minutes of a day
	// reportTime is the time after its start within which a gateway has heard from the other live gateways.
	reportTime = 4 * time.Second
	// minRateTime is the shortest interval for computing a rate, because packets arrive in bursts.
	minRateTime = time.Second
)

// meter turns the byte counters of gateways into rates.
type meter map[gateway.ID]reading

type reading struct {
	session.Gateway
	rx, tx uint64 // rates in bytes per second, for the interval that ends at Gateway.At
	rated  bool   // rx and tx are known
}

// next returns the meter updated with new counters. A new or restarted gateway has no rate until the following call.
func (m meter) next(living []session.Gateway) meter {
	out := meter{}
	for _, g := range living {
		was, known := m[g.Node]
		switch dt := g.At.Sub(was.At); {
		case !known || g.Run != was.Run || g.Rx < was.Rx || g.Tx < was.Tx:
			out[g.Node] = reading{Gateway: g}
		case dt < minRateTime:
			was.Sessions = g.Sessions
			out[g.Node] = was
		default:
			out[g.Node] = reading{
				g, uint64(float64(g.Rx-was.Rx) / dt.Seconds()), uint64(float64(g.Tx-was.Tx) / dt.Seconds()), true,
			}
		}
	}
	return out
}

func (m meter) sample(now time.Time) loadSample {
	sum := loadSample{api.LoadSample{Time: now.UTC().Truncate(time.Second)}, history.NewShares()}
	for id, r := range m {
		sum.Sessions, sum.Rx, sum.Tx = sum.Sessions+r.Sessions, sum.Rx+r.rx, sum.Tx+r.tx
		sum.shares.Devices[id] = float64(r.Sessions)
		if r.rated {
			sum.shares.Traffic[id] = float64(r.rx + r.tx)
		}
	}
	return sum
}

// loadSample is a sample whose shares are kept by gateway ID, so that they follow a gateway that is renamed.
type loadSample struct {
	api.LoadSample // without ByGateway
	shares         history.Shares
}

func (s loadSample) named(name func(gateway.ID) string) api.LoadSample {
	s.ByGateway = namedShares(s.shares, name)
	return s.LoadSample
}

// loadHistory is the cluster's load, from the heartbeats of its gateways.
type loadHistory struct {
	mu      sync.Mutex // guards the fields below
	samples []loadSample
	slow    meter // rates as of the last sample
	quick   meter // rates as of the last call of rates or record
}

// rates returns the rates since the previous call of rates or record.
func (h *loadHistory) rates(living []session.Gateway) meter {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.quick = h.quick.next(living)
	return h.quick
}

// record adds a sample, and drops the samples that are a day old.
func (h *loadHistory) record(now time.Time, living []session.Gateway) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.quick, h.slow = h.quick.next(living), h.slow.next(living)
	sample := h.slow.sample(now)
	h.samples = slices.DeleteFunc(h.samples, func(s loadSample) bool { // also drops future samples after a clock change
		return !s.Time.Before(sample.Time) || sample.Time.Sub(s.Time) >= day
	})
	h.samples = append(h.samples[max(0, len(h.samples)-maxLoadSamples):], sample)
}

// run records samples until ctx ends. The function observe returns the live gateways, and whether these are all
// members. Just after the start a missing member may not have reported yet, so run then records no sample, which would
// look like an outage.
func (h *loadHistory) run(
	ctx context.Context, now func() time.Time, observe func() (living []session.Gateway, all bool),
) {
	for started := time.Now(); ; {
		living, all := observe()
		uptime := time.Since(started)
		if all || uptime >= reportTime {
			h.record(now(), living)
		}
		if loop.Sleep(ctx, min(max(uptime/loadResolution, minLoadPeriod), maxLoadPeriod)) != nil {
			return
		}
	}
}

// downsample returns at most limit samples. Each is the mean of a group of consecutive samples, with the time of the
// last. A gateway's share is unknown only if it is unknown in the whole group.
func downsample(samples []loadSample, limit int) (out []loadSample) {
	for some := range slices.Chunk(samples, max(1, (len(samples)+limit-1)/limit)) {
		var sum api.LoadSample
		n, shares := len(some), history.NewShares()
		for _, s := range some {
			sum = api.LoadSample{
				Time: s.Time, Sessions: sum.Sessions + s.Sessions, Rx: sum.Rx + s.Rx, Tx: sum.Tx + s.Tx,
			}
			for id, devices := range s.shares.Devices {
				shares.Devices[id] += devices / float64(n)
			}
			for id, traffic := range s.shares.Traffic {
				shares.Traffic[id] += traffic / float64(n)
			}
		}
		mean := api.LoadSample{
			Time: sum.Time, Sessions: (sum.Sessions + n/2) / n, Rx: sum.Rx / uint64(n), Tx: sum.Tx / uint64(n),
		}
		out = append(out, loadSample{mean, shares})
	}
	return out
}

// Load implements [api.ListLoad].
func (s *Service) Load(context.Context) ([]api.LoadSample, error) {
	names, _ := s.membersEver()
	s.load.mu.Lock()
	samples := downsample(s.load.samples, maxLoadAnswer)
	s.load.mu.Unlock()
	out, name := make([]api.LoadSample, len(samples)), s.namer(names)
	for i, sample := range samples {
		out[i] = sample.named(name)
	}
	return out, nil
}

// loadLoop samples the cluster's load until ctx ends.
func (s *Service) loadLoop(ctx context.Context) error {
	s.load.run(ctx, s.cfg.Now, func() ([]session.Gateway, bool) {
		all := len(s.missingMembers(s.peers.View())) == 0
		return s.sessions.Gateways(), all
	})
	return nil
}
