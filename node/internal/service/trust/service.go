// Package trust implements the operations that decide which gateways belong to a cluster: joining, leaving, eviction,
// and the rotation of keys. Package membership carries them out.
package trust

import (
	"context"
	"log/slog"
	"sync"
	"time"

	"gatemesh/cluster"
	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
	"gatemesh/node/internal/access"
	"gatemesh/node/internal/membership"
	"gatemesh/node/internal/membership/replication"
	"gatemesh/node/internal/peers"
	"gatemesh/node/internal/problem"
	"gatemesh/node/internal/service/audit"
	"gatemesh/node/internal/service/change"
	"gatemesh/node/internal/service/members"
	"gatemesh/node/internal/service/request"
	"gatemesh/node/internal/session"
)

// Sessions is the part of [session.Manager] that this package uses.
type Sessions interface {
	Evacuate(ctx context.Context) (moved int, left int)
	Has(c session.Condition) bool
}

// Engine is the part of [vpn.Engine] that this package uses.
type Engine interface {
	Port() uint16
}

// Config holds the dependencies of a Service. All fields are required.
type Config struct {
	Self                gateway.ID
	Store               *cluster.Store
	Committer           *change.Committer
	Membership          *membership.Manager
	Peers               *peers.Tracker
	Sessions            Sessions
	Access              *access.Manager
	Problems            *problem.Table
	Listen              string // address for devices, as configured; "": the cluster's port
	MeshListen          string // address for other gateways, as configured
	Capacity            int    // as configured
	ConfiguredDataplane string
	Now                 func() time.Time
	Log                 *slog.Logger
	Stop                func() // stops this gateway
	Cluster             membership.Cluster
	Engine              Engine
	Mesh                *mesh.Mesh
	Replication         *replication.Monitor
	Authority           func(context.Context) (api.Authority, error)
	Audit               *audit.Service
	Members             *members.List
}

// Service implements the operations of this package.
type Service struct {
	cfg   Config
	store *cluster.Store
	log   *slog.Logger

	resetting sync.Mutex // held while this gateway leaves its cluster, and until it stops
}

// New returns a Service.
func New(cfg Config) *Service {
	return &Service{cfg: cfg, store: cfg.Store, log: cfg.Log}
}

// Attach registers the checks.
func (s *Service) Attach() {
	s.cfg.Problems.Watch(problem.Gateway, s.checkCopied, s.checkEpochs)
	s.cfg.Problems.WatchCostly(s.checkWireGuardKeys)
}

// Routes connects each operation of this package to the method that implements it.
func (s *Service) Routes(r *rpc.Router) {
	rpc.Serve(r, api.RemoveGateway, request.ByRef(s.RemoveGateway))
	rpc.Serve(r, api.ShowAdoptionCode, request.ByInput(s.AdoptionCode))
	rpc.Serve(r, api.InspectGateway, request.ByInput(s.InspectGateway))
	rpc.Serve(r, api.AddGateway, request.ByInput(s.AddGateway))
	rpc.Serve(r, api.EvictGateway, s.EvictGateway)
	rpc.Serve(r, api.ListEvictions, request.NoInput(s.ListEvictions))
	rpc.Serve(r, api.ReadmitGateway, request.ByRef(s.ReadmitGateway))
	rpc.Serve(r, api.ResetGateway, request.ByInput(s.ResetGateway))
	rpc.Serve(r, api.CreateToken, request.ByInput(s.CreateToken))
	rpc.Serve(r, api.ListTokens, request.NoInput(s.ListTokens))
	rpc.Serve(r, api.ShowToken, request.ByRef(s.ShowToken))
	rpc.Serve(r, api.RevokeToken, request.ByRef(s.RevokeToken))
	rpc.Serve(r, api.ShowKeyRing, request.NoInput(s.KeyRing))
	rpc.Serve(r, api.ShowKey, request.ByRef(s.ShowKey))
	rpc.Serve(r, api.DraftEpoch, s.DraftEpoch)
	rpc.Serve(r, api.RotateKey, s.RotateKey)
	rpc.Serve(r, api.RetireKey, s.RetireKey)
	rpc.Serve(r, api.JoinCluster, request.ByInput(s.JoinCluster))
	rpc.Serve(r, api.ShowAuthority, request.NoInput(s.Authority))
	rpc.Serve(r, api.ShowGatewayConfig, withSecrets(s.GatewayConfig))
	rpc.Serve(r, api.ShowClusterKey, request.NoInput(s.ClusterKey))
}
