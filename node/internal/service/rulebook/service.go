// Package rulebook implements the operations on access rules and login requirements. Other packages write through it if
// their change can break an expectation, or needs a privilege.
package rulebook

import (
	"context"
	"log/slog"
	"time"

	"gatemesh/cluster"
	"gatemesh/internal/gateway"
	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
	"gatemesh/node/internal/access"
	"gatemesh/node/internal/expiry"
	"gatemesh/node/internal/problem"
	"gatemesh/node/internal/rules"
	"gatemesh/node/internal/service/request"
)

// Config holds the dependencies of a Service. All fields are required.
type Config struct {
	Self     gateway.ID
	Store    *cluster.Store
	Expiry   *expiry.Tracker
	Access   *access.Manager
	Now      func() time.Time
	Log      *slog.Logger
	Rules    *rules.Enforcer
	Admin    func() *api.AdminPort // returns nil if the port is off or in use
	Problems *problem.Table

	// Preview tells the caller of a request what a change would do to working devices. Unless mayAsk is false, it may
	// refuse the change until a person has confirmed it.
	Preview func(ctx context.Context, simulate func(rules.State) rules.State, mayAsk bool) error
}

// Service implements the operations of this package.
type Service struct {
	cfg   Config
	store *cluster.Store
	log   *slog.Logger

	// lock (capacity 1), held while a change is checked against the expectations and then written
	changingRules chan struct{}
	// lock (capacity 1), held while an access list is computed, to bound memory and CPU
	listingAccess chan struct{}
}

// New returns a Service.
func New(cfg Config) *Service {
	return &Service{
		cfg:           cfg,
		store:         cfg.Store,
		log:           cfg.Log,
		changingRules: make(chan struct{}, 1),
		listingAccess: make(chan struct{}, 1),
	}
}

// Attach makes the store check the privileges of each write, and registers the checks.
func (s *Service) Attach() {
	s.store.SetAuthors(s.authorOf)
	s.cfg.Problems.Watch(problem.Cluster, s.checkRules, s.checkLoginPolicy)
}

// Routes connects each operation of this package to the method that implements it.
func (s *Service) Routes(r *rpc.Router) {
	rpc.Serve(r, api.ListRules, request.NoInput(s.ListRules))
	rpc.Serve(r, api.ShowRule, request.ByRef(s.ShowRule))
	rpc.Serve(r, api.ChangeRules, request.ByInput(s.ChangeRules))
	rpc.Serve(r, api.TestRules, request.ByInput(s.TestRules))
	rpc.Serve(r, api.ListAccess, request.ByInput(s.ListAccess))
	rpc.Serve(r, api.ShowLoginPolicy, request.NoInput(s.ShowLoginPolicy))
	rpc.Serve(r, api.RequireLogin, request.ByInput(s.RequireLogin))
}
