// Package conflicts lists and resolves concurrent changes, and shows and repairs differences between the replicas.
package conflicts

import (
	"log/slog"

	"gatemesh/cluster"
	"gatemesh/internal/gateway"
	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
	"gatemesh/node/internal/membership"
	"gatemesh/node/internal/membership/replication"
	"gatemesh/node/internal/problem"
	"gatemesh/node/internal/service/cache"
	"gatemesh/node/internal/service/change"
	"gatemesh/node/internal/service/events"
	"gatemesh/node/internal/service/request"
)

// Config holds the dependencies of a Service. All fields are required.
type Config struct {
	Self        gateway.ID
	Store       *cluster.Store
	Committer   *change.Committer
	Membership  *membership.Manager
	Log         *slog.Logger
	Replication *replication.Monitor
	Changes     *events.Watcher
	Problems    *problem.Table
}

// Service implements the operations of this package.
type Service struct {
	cfg   Config
	store *cluster.Store
	log   *slog.Logger

	conflicts         cache.Value[Index]
	reportedConflicts cache.Value[Index]
}

// New returns a Service.
func New(cfg Config) *Service {
	return &Service{
		cfg:               cfg,
		store:             cfg.Store,
		log:               cfg.Log,
		reportedConflicts: cache.Value[Index]{Expensive: true},
	}
}

// Attach registers the checks.
func (s *Service) Attach() {
	s.cfg.Problems.Watch(problem.Cluster, s.checkConflicts)
	s.cfg.Problems.Watch(problem.Gateway, s.checkUnmerged)
}

// Routes connects each operation of this package to the method that implements it.
func (s *Service) Routes(r *rpc.Router) {
	rpc.Serve(r, api.ListAddresses, request.NoInput(s.ListAddresses))
	rpc.Serve(r, api.ListConflicts, request.NoInput(s.ListConflicts))
	rpc.Serve(r, api.ShowConflict, request.ByRef(s.ShowConflict))
	rpc.Serve(r, api.ResolveConflict, s.ResolveConflict)
	rpc.Serve(r, api.UndoKept, request.NoInput(s.UndoKept))
	rpc.Serve(r, api.AcceptHeld, request.NoInput(s.AcceptHeld))
	rpc.Serve(r, api.SyncStatus, request.NoInput(s.SyncStatus))
	rpc.Serve(r, api.Resync, request.ByRef(s.Resync))
}
