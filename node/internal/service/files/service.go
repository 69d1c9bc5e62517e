// Package files plans the configuration files of devices and the configurations of our own client, and reports files
// that no longer work. It collects the current state for package devicefile, which makes the decisions.
package files

import (
	"context"
	"log/slog"
	"net/netip"
	"sync/atomic"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/internal/expiry"
	"gatemesh/node/internal/membership"
	"gatemesh/node/internal/monitor/devices"
	"gatemesh/node/internal/network/dns"
	"gatemesh/node/internal/peers"
	"gatemesh/node/internal/problem"
	"gatemesh/node/internal/rules"
	"gatemesh/node/internal/service/cache"
	"gatemesh/node/internal/service/events"
	"gatemesh/node/internal/session"
	"gatemesh/node/internal/session/core"
	"gatemesh/node/internal/vip"
)

// Sessions is the part of [session.Manager] that this package uses.
type Sessions interface {
	BalancerOf(id gateway.ID) core.Balancer
	DialsOut(id gateway.ID) bool
	Gateways() []session.Gateway
	HasPrivateAddress(member model.Gateway) bool
	Table() *placement.Table
}

// Engine is the part of [vpn.Engine] that this package uses.
type Engine interface {
	Port() uint16
}

// Config holds the dependencies of a Service. All fields are required.
type Config struct {
	Self         gateway.ID
	Store        *cluster.Store
	Membership   *membership.Manager
	Peers        *peers.Tracker
	Sessions     Sessions
	SessionStats *devices.Collector
	Expiry       *expiry.Tracker
	Virtual      *vip.Keeper
	Listen       string // address for devices, as configured; "": the cluster's port
	Log          *slog.Logger
	Engine       Engine
	Mesh         *mesh.Mesh
	DNS          *dns.Server
	Changes      *events.Watcher
	Rules        *rules.Enforcer
	Admin        func() *api.AdminPort // returns nil if the port is off or in use
	Problems     *problem.Table

	// Resolve is like [net.Resolver.LookupNetIP].
	Resolve func(ctx context.Context, network, host string) ([]netip.Addr, error)
}

// Service plans files from the current state of the cluster.
type Service struct {
	cfg   Config
	store *cluster.Store
	log   *slog.Logger

	clientChain atomic.Pointer[ClientChain] // see ClientChainOf
	hostNames   hostNames
	stranded    faultyDevices
	oldPorts    faultyDevices
	verdict     cache.Value[fleetVerdict]
}

// New returns a Service.
func New(cfg Config) *Service {
	s := &Service{
		cfg:       cfg,
		store:     cfg.Store,
		log:       cfg.Log,
		hostNames: hostNames{changed: make(chan struct{}, 1)},
	}
	loop.Follow(cfg.Store.Subscribe, changesHostNames, s.hostNames.changed)
	return s
}

// Attach registers the checks.
func (s *Service) Attach() {
	s.cfg.Problems.Watch(problem.Gateway, s.checkHostNames)
	s.cfg.Problems.Watch(problem.Cluster, s.checkStranded, s.checkFilePorts)
	s.cfg.Problems.WatchCostly(s.checkAccess)
}
