package service

import (
	"context"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/loop"
)

// Authenticate implements [api.Authenticator].
func (s *Service) Authenticate(ctx context.Context, token string) (api.Caller, error) {
	return s.cfg.Access.Authenticate(ctx, token)
}

// LoginMethods implements [api.ShowLoginMethods].
func (s *Service) LoginMethods(ctx context.Context) (api.LoginMethods, error) {
	return s.cfg.Access.LoginMethods(ctx)
}

// Login implements [api.Logins].
func (s *Service) Login(ctx context.Context, c api.Credentials) (api.NewLogin, error) {
	return s.logins.count(s.cfg.Access.Login(ctx, c))
}

// LoginWithCode implements [api.Logins].
func (s *Service) LoginWithCode(ctx context.Context, c api.LinkCode) (api.NewLogin, error) {
	return s.logins.count(s.cfg.Access.LoginWithCode(ctx, c))
}

// ListLogins implements [api.ListLogins].
func (s *Service) ListLogins(ctx context.Context) ([]api.Login, error) {
	return s.cfg.Access.ListLogins(ctx)
}

// RevokeLogin implements [api.RevokeLogin].
func (s *Service) RevokeLogin(ctx context.Context, ref string) error {
	return s.doOnce(ctx, func(ctx context.Context) error { return s.cfg.Access.RevokeLogin(ctx, ref) })
}

// CreateAPIToken implements [api.CreateAPIToken].
func (s *Service) CreateAPIToken(ctx context.Context, t api.NewAPIToken) (api.MintedAPIToken, error) {
	minted, err := s.cfg.Access.CreateAPIToken(ctx, t)
	return minted, deviceError(t.Name, err)
}

// ListAPITokens implements [api.ListAPITokens].
func (s *Service) ListAPITokens(ctx context.Context) ([]api.APIToken, error) {
	return s.cfg.Access.ListAPITokens(ctx)
}

// RevokeAPIToken implements [api.RevokeAPIToken].
func (s *Service) RevokeAPIToken(ctx context.Context, ref string) error {
	return s.doOnce(ctx, func(ctx context.Context) error { return s.cfg.Access.RevokeAPIToken(ctx, ref) })
}

// doOnce executes a request that makes a single write, unless an earlier attempt already made it.
func (s *Service) doOnce(ctx context.Context, do func(context.Context) error) error {
	if r, ok := api.RequestOf(ctx); ok {
		if done, err := s.store.Done(cluster.IdempotencyKey(r)); err != nil || done {
			return err
		}
	}
	return done(do(once(ctx)))
}

// SetupLink implements [api.SetupLink].
func (s *Service) SetupLink(ctx context.Context) (api.Link, error) {
	origin, err := s.pageOrigin(ctx)
	if err != nil {
		return api.Link{}, err
	}
	return s.cfg.Access.SetupLink(ctx, origin)
}

// pageOrigin returns the origin of the web page: the caller's if it has one, otherwise this gateway's admin URL.
func (s *Service) pageOrigin(ctx context.Context) (string, error) {
	r, err := s.started()
	if origin := api.CallerOf(ctx).Origin; err != nil || origin != "" {
		return origin, err
	}
	if r.Admin != nil {
		if port := r.Admin(); port != nil {
			return port.URL, nil
		}
	}
	return "", api.Errorf(api.Unavailable, "start it with --admin :7443", "this gateway serves no web page")
}

// spreadWait is the timeout of Spread, so that a gateway that has just failed does not delay a login.
const spreadWait = time.Second

// Spread waits until this gateway's writes have been replicated to all connected gateways.
func (s *Service) Spread(ctx context.Context) {
	r, mark := s.running.Load(), s.store.Mark()
	ctx, cancel := context.WithTimeout(ctx, spreadWait)
	defer cancel()
	for r != nil && !r.Replication.Applied(mark) {
		if loop.Sleep(ctx, storedPoll) != nil {
			return
		}
	}
}
