// Package bundle collects the diagnostics bundle of a cluster, and names the secrets and names that the bundle must not
// contain.
package bundle

import (
	"cmp"
	"context"
	"errors"
	"runtime"
	"runtime/debug"
	"slices"
	"sync/atomic"
	"time"

	"gatemesh/cluster"
	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
	"gatemesh/node/internal/access"
	"gatemesh/node/internal/membership"
	"gatemesh/node/internal/monitor/diagnostics"
	"gatemesh/node/internal/service/activity"
	"gatemesh/node/internal/service/alerts"
	"gatemesh/node/internal/service/audit"
	"gatemesh/node/internal/service/conflicts"
	"gatemesh/node/internal/service/fleet"
	"gatemesh/node/internal/service/gateways"
	"gatemesh/node/internal/service/members"
	"gatemesh/node/internal/service/report"
	"gatemesh/node/internal/service/request"
	"gatemesh/node/internal/service/rulebook"
	"gatemesh/node/internal/service/settings"
	"gatemesh/vpn"
	"gatemesh/vpn/kernel"
)

// Engine is the part of [vpn.Engine] that this package uses.
type Engine interface {
	Stats() vpn.Stats
}

// Config holds the dependencies of a Service. All fields are required.
type Config struct {
	Self        gateway.ID
	Store       *cluster.Store
	Membership  *membership.Manager
	Access      *access.Manager
	Version     string // of this program
	Started     time.Time
	Now         func() time.Time
	Diagnostics OwnDiagnostics
	Audit       *audit.Service
	Members     *members.List
	Waiting     func() error // says why the gateway has not started yet
}

// Service collects diagnostics. It also works before the gateway has joined a cluster.
type Service struct {
	cfg   Config
	store *cluster.Store

	collector *diagnostics.Collector
	sources   atomic.Pointer[Sources] // nil until Attach
}

// New returns a Service.
func New(cfg Config) *Service {
	s := &Service{cfg: cfg, store: cfg.Store}
	s.collector = s.newCollector()
	return s
}

// Routes connects each operation of this package to the method that implements it.
func (s *Service) Routes(r *rpc.Router) {
	rpc.Serve(r, api.Diagnostics, request.ByInput(s.Diagnostics))
}

// OwnDiagnostics holds the diagnostics inputs that come from neither the store nor the running components.
type OwnDiagnostics struct {
	Log     *diagnostics.Log
	Name    string         // configured gateway name; may be empty
	Flags   map[string]any // without secrets
	Hosts   []string       // the values of flags that are HOST[:PORT]
	Secrets []string       // secrets that are not in the store
}

// Sources are the parts of a started gateway that a bundle describes.
type Sources struct {
	Mesh      *mesh.Mesh
	Engine    Engine
	Host      func() (kernel.Status, bool) // returns false if the data plane is not TUN
	Activity  *activity.Service
	Alerts    *alerts.Service
	Conflicts *conflicts.Service
	Fleet     *fleet.Service
	Gateways  *gateways.Service
	Report    *report.Service
	Rulebook  *rulebook.Service
	Settings  *settings.Service
}

// Attach adds the sources to later bundles, and registers the mesh handler. The mesh must not be running yet.
func (s *Service) Attach(sources Sources) {
	s.sources.Store(&sources)
	diagnostics.Kind.Handle(sources.Mesh, s.collector.Handle)
}

// newCollector returns a collector for all files of this gateway's diagnostics.
func (s *Service) newCollector() *diagnostics.Collector {
	own := s.cfg.Diagnostics
	parts := []diagnostics.Part{
		part("version.json", s.versions),
		part("flags.json", func(context.Context) (any, error) { return own.Flags, nil }),
		s.partOfSources("settings.json", func(ctx context.Context, x *Sources) (any, error) {
			return x.Settings.Values(ctx)
		}),
		s.partOfSources("status.json", func(ctx context.Context, x *Sources) (any, error) {
			return x.Report.Status(ctx)
		}),
		s.partOfSources("gateways.json", func(ctx context.Context, x *Sources) (any, error) {
			return x.Gateways.ListGateways(ctx)
		}),
		s.partOfSources("doctor.json", func(ctx context.Context, x *Sources) (any, error) {
			return x.Report.Doctor(ctx)
		}),
		s.partOfSources("sync.json", func(ctx context.Context, x *Sources) (any, error) {
			return x.Conflicts.SyncCounts(ctx)
		}),
		s.partOfSources("networks.json", func(ctx context.Context, x *Sources) (any, error) {
			return x.Gateways.ListNetworks(ctx)
		}),
		s.partOfSources("rules.json", func(ctx context.Context, x *Sources) (any, error) {
			return x.Rulebook.ListRules(ctx)
		}),
		s.partOfSources("engine.json", engineCounters),
		s.partOfSources("metrics.txt", metricsText),
		s.partOfSources("history.json", lastEvents),
		s.partOfSources("transitions.json", func(ctx context.Context, x *Sources) (any, error) {
			return x.Fleet.LastTransitions(ctx)
		}),
		s.partOfSources("alerts.json", s.lastAlerts),
		part("host.txt", s.describeHost),
		part("log.txt", own.Log.Read),
		part("goroutines.txt", diagnostics.Goroutines),
	}
	return diagnostics.New(diagnostics.Config{Known: s.knownWords, Now: s.cfg.Now, Parts: parts})
}

func part[T any](name string, read func(context.Context) (T, error)) diagnostics.Part {
	return diagnostics.Part{Name: name, Read: func(ctx context.Context) (any, error) { return read(ctx) }}
}

// partOfSources is like [part], for a file that only a started gateway has.
func (s *Service) partOfSources(name string, read func(context.Context, *Sources) (any, error)) diagnostics.Part {
	return part(name, func(ctx context.Context) (any, error) {
		sources := s.sources.Load()
		if sources == nil {
			return nil, s.cfg.Waiting()
		}
		return read(ctx, sources)
	})
}

// Diagnostics implements [api.Diagnostics]. A gateway that has not joined its cluster yet reports only about itself.
func (s *Service) Diagnostics(ctx context.Context, q api.DiagnosticsQuery) (api.Archive, error) {
	all := []diagnostics.Gateway{{Name: s.ownName()}}
	if sources := s.sources.Load(); sources != nil {
		for _, g := range s.cfg.Members.Awaited() {
			call := func(ctx context.Context, q diagnostics.Request) ([]byte, error) {
				return diagnostics.Kind.Call(ctx, sources.Mesh, g.Node, q)
			}
			if g.Node != s.cfg.Self {
				all = append(all, diagnostics.Gateway{Name: cmp.Or(g.Name, g.Node.String()), Call: call})
			}
		}
		brief, cancel := context.WithTimeout(ctx, audit.Timeout)
		defer cancel()
		s.cfg.Audit.Record(brief, "show", "diagnostics")
	}
	return s.collector.Collect(ctx, all, q)
}

func (s *Service) ownName() string {
	if s.sources.Load() == nil {
		return cmp.Or(s.cfg.Diagnostics.Name, membership.Hostname())
	}
	return s.cfg.Membership.Self().Name
}

func (s *Service) versions(context.Context) (map[string]any, error) {
	all := map[string]any{
		"version":  s.cfg.Version,
		"protocol": members.ProtocolText(),
		"format":   cluster.Format,
		"id":       s.cfg.Self.String(),
		"go":       runtime.Version(),
		"os":       runtime.GOOS,
		"arch":     runtime.GOARCH,
		"cpus":     runtime.GOMAXPROCS(0),
		"started":  s.cfg.Started,
		"now":      s.cfg.Now(),
		"phase":    s.cfg.Membership.Phase(),
	}
	if info, ok := debug.ReadBuildInfo(); ok {
		for _, x := range info.Settings {
			if x.Key == "vcs.revision" {
				all["revision"] = x.Value[:min(len(x.Value), 12)]
			}
		}
	}
	return all, nil
}

func engineCounters(_ context.Context, x *Sources) (any, error) { return x.Engine.Stats(), nil }

func metricsText(ctx context.Context, x *Sources) (any, error) {
	b, err := x.Report.Scrape(ctx, api.MetricsQuery{})
	return diagnostics.Metrics(b), err
}

// lastEvents returns the history events of the last day.
func lastEvents(ctx context.Context, x *Sources) (any, error) {
	h, err := x.Activity.History(ctx, api.HistoryQuery{})
	return h.Events, err
}

// lastAlerts returns the alerts that are firing or were resolved in the last day, with the changed alert rules, the
// receivers and the silences.
func (s *Service) lastAlerts(ctx context.Context, x *Sources) (any, error) {
	all, alertsErr := x.Alerts.ListAlerts(ctx, api.AlertQuery{All: true})
	rules, rulesErr := x.Alerts.ListAlertRules(ctx)
	receivers, receiversErr := x.Alerts.ListReceivers(ctx)
	silences, silencesErr := x.Alerts.ListSilences(ctx)
	isOld := func(a api.ClusterAlert) bool { return a.Resolved != nil && s.cfg.Now().Sub(*a.Resolved) > 24*time.Hour }
	return map[string]any{
		"alerts":    slices.DeleteFunc(all, isOld),
		"rules":     slices.DeleteFunc(rules, func(r api.AlertRule) bool { return !r.Changed }),
		"receivers": receivers,
		"silences":  silences,
	}, errors.Join(alertsErr, rulesErr, receiversErr, silencesErr)
}

func (s *Service) describeHost(context.Context) (diagnostics.Text, error) {
	var h kernel.Status
	if sources := s.sources.Load(); sources != nil {
		h, _ = sources.Host()
	}
	return diagnostics.Text(kernel.Describe(h)), nil
}
