// Package fleet implements the operations on devices: one device, a batch, a selection, and the devices that a person
// owns.
package fleet

import (
	"context"
	"log/slog"
	"net/netip"
	"sync"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
	"gatemesh/node/internal/access"
	"gatemesh/node/internal/expiry"
	"gatemesh/node/internal/monitor/devices"
	"gatemesh/node/internal/monitor/history"
	"gatemesh/node/internal/monitor/redundancy"
	"gatemesh/node/internal/network/routers"
	"gatemesh/node/internal/problem"
	"gatemesh/node/internal/service/audit"
	"gatemesh/node/internal/service/cache"
	"gatemesh/node/internal/service/change"
	"gatemesh/node/internal/service/conflicts"
	"gatemesh/node/internal/service/events"
	"gatemesh/node/internal/service/files"
	"gatemesh/node/internal/service/gateways"
	"gatemesh/node/internal/service/members"
	"gatemesh/node/internal/service/request"
	"gatemesh/node/internal/service/rulebook"
	"gatemesh/node/internal/session"
	"gatemesh/vpn"
)

// Sessions is the part of [session.Manager] that this package uses.
type Sessions interface {
	Gateways() []session.Gateway
	WatchedSince() (time.Time, error)
}

// Engine is the part of [vpn.Engine] that this package uses.
type Engine interface {
	EchoDevice(ctx context.Context, k vpn.Key, from netip.Addr, to netip.Addr, size int) bool
	Session(k vpn.Key) vpn.Session
}

// Config holds the dependencies of a Service. All fields are required.
type Config struct {
	Self         gateway.ID
	Store        *cluster.Store
	Committer    *change.Committer
	Members      *members.List
	Sessions     Sessions
	SessionStats *devices.Collector
	Silence      *devices.SilenceMonitor
	Assessor     *redundancy.Assessor
	Expiry       *expiry.Tracker
	Routers      *routers.Selector
	Access       *access.Manager
	History      *history.History
	Now          func() time.Time
	Log          *slog.Logger
	Engine       Engine
	Mesh         *mesh.Mesh
	Audit        *audit.Service
	Changes      *events.Watcher
	Conflicts    *conflicts.Service
	Files        *files.Service
	Gateways     *gateways.Service
	Rulebook     *rulebook.Service
	Problems     *problem.Table
}

// Service implements the operations of this package.
type Service struct {
	cfg   Config
	store *cluster.Store
	log   *slog.Logger

	pinging      chan struct{}           // semaphore: one element for each device that is being pinged
	historyReads loop.Fallback[struct{}] // see recordedTotals
	exposure     cache.Value[Dependencies]
	traffic      cache.Value[map[model.Key]uint64]
	busiest      cache.Value[[]api.DeviceTraffic]
	summaries    cache.Value[[]api.TagSummary]
	stats        cache.Polled[devices.Stats]
	progress     sync.Map // api.Caller.Login to *progress
}

// New returns a Service.
func New(cfg Config) *Service {
	return &Service{
		cfg:      cfg,
		store:    cfg.Store,
		log:      cfg.Log,
		pinging:  make(chan struct{}, maxPinged),
		exposure: cache.Value[Dependencies]{Expensive: true},
		traffic:  cache.Value[map[model.Key]uint64]{Expensive: true},
		busiest:  cache.Value[[]api.DeviceTraffic]{Expensive: true},
	}
}

// Attach registers the checks and the mesh handlers. The mesh must not be running yet.
func (s *Service) Attach() {
	s.cfg.Problems.Watch(problem.Cluster, s.checkSilence)
	kindPing.Handle(s.cfg.Mesh, s.onPing)
}

// Routes connects each operation of this package to the method that implements it.
func (s *Service) Routes(r *rpc.Router) {
	rpc.ServePage(r, api.ListDevices, s.PageOfDevices)
	rpc.Serve(r, api.ShowDevice, s.ShowDeviceWith)
	rpc.Serve(r, api.AddDevice, request.ByInput(s.AddDevice))
	rpc.ServeEdit(r, api.ChangeDevice, s.ChangeDevice, s.ShowDevice)
	rpc.Serve(r, api.PingDevice, request.ByRef(s.PingDevice))
	rpc.Serve(r, api.RekeyDevice, s.RekeyDevice)
	rpc.Serve(r, api.RenewDeviceFile, s.RenewDeviceFile)
	rpc.Serve(r, api.RemoveDevice, request.ActionByRef(s.RemoveDevice))
	rpc.Serve(r, api.RestoreDevice, request.ByRef(s.RestoreDevice))
	rpc.Serve(r, api.ListRemovedDevices, request.NoInput(s.ListRemovedDevices))
	rpc.Serve(r, api.PlanDevices, request.ByInput(s.PlanDevices))
	rpc.Serve(r, api.AddDevices, request.ActionByInput(s.AddDevices))
	rpc.Serve(r, api.SetDetails, request.ByInput(s.SetDetails))
	rpc.Serve(r, api.RemoveDevices, request.ByInput(s.RemoveDevices))
	rpc.Serve(r, api.RestoreDevices, request.ByInput(s.RestoreDevices))
	rpc.Serve(r, api.CheckFiles, request.ByInput(s.CheckFiles))
	rpc.Serve(r, api.SelectDevices, request.ByInput(s.SelectDevicesWith))
	rpc.Serve(r, api.ExportDevices, request.ByInput(s.ExportDevices))
	rpc.Serve(r, api.ParseDevices, request.ByInput(s.ParseDevices))
	rpc.Serve(r, api.ShowProgress, request.NoInput(s.ShowProgress))
	rpc.Serve(r, api.ShowDeviceFacets, request.NoInput(s.ShowDeviceFacets))
	rpc.Serve(r, api.ListFleet, request.NoInput(s.ListFleet))
	rpc.Serve(r, api.ListOwnDevices, request.NoInput(s.ListOwnDevices))
	rpc.Serve(r, api.ShowOwnDevice, request.ByRef(s.ShowOwnDevice))
	rpc.Serve(r, api.AddOwnDevice, request.ByInput(s.AddOwnDevice))
	rpc.Serve(r, api.RenewOwnDevice, s.RenewOwnDevice)
	rpc.Serve(r, api.RemoveOwnDevice, request.ActionByRef(s.RemoveOwnDevice))
	rpc.Serve(r, api.LogInDevice, request.ByRef(s.LogInDevice))
	rpc.Serve(r, api.LogOutDevice, request.ActionByRef(s.LogOutDevice))
}
