// Package activity implements the queries of past events and traffic, and of the flow log. It asks all gateways and
// merges their answers.
package activity

import (
	"time"

	"gatemesh/cluster"
	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
	"gatemesh/node/internal/monitor/devices"
	"gatemesh/node/internal/monitor/flowlog"
	"gatemesh/node/internal/monitor/history"
	"gatemesh/node/internal/service/audit"
	"gatemesh/node/internal/service/fleet"
	"gatemesh/node/internal/service/members"
	"gatemesh/node/internal/service/request"
)

// Config holds the dependencies of a Service. All fields are required.
type Config struct {
	Self         gateway.ID
	Store        *cluster.Store
	SessionStats *devices.Collector
	History      *history.History
	Now          func() time.Time
	Mesh         *mesh.Mesh
	FlowLog      *flowlog.Log
	Audit        *audit.Service
	Fleet        *fleet.Service
	Members      *members.List
}

// Service implements the operations of this package.
type Service struct {
	cfg   Config
	store *cluster.Store

	searchingFlows chan struct{} // capacity 1: held during a search of the flow log
}

// New returns a Service.
func New(cfg Config) *Service {
	return &Service{
		cfg:            cfg,
		store:          cfg.Store,
		searchingFlows: make(chan struct{}, 1),
	}
}

// Attach registers the mesh handlers. The mesh must not be running yet.
func (s *Service) Attach() {
	kindFlows.Handle(s.cfg.Mesh, s.onFlows)
}

// Routes connects each operation of this package to the method that implements it.
func (s *Service) Routes(r *rpc.Router) {
	rpc.Serve(r, api.ShowHistory, request.ByInput(s.History))
	rpc.Serve(r, api.ListFlows, request.ByInput(s.ListFlows))
}
