package service

import (
	"context"
	"strings"

	"gatemesh/cluster"
	"gatemesh/node/api"
)

// minTokenRef is the shortest ID prefix that identifies a token.
const minTokenRef = 6

// CreateToken implements [api.CreateToken].
func (s *Service) CreateToken(ctx context.Context, want api.NewToken) (out api.MintedToken, err error) {
	maker, err := s.cfg.Access.Maker(ctx)
	if err != nil {
		return out, err
	}
	t, err := s.membership.IssueToken(ctx, want, maker, nil)
	if err != nil {
		return out, deviceError("", err)
	}
	names, err := s.store.GatewayNames()
	out.Secret = t.Secret.String()
	out.Token, _ = s.membership.DescribeToken(t.Token, names)
	return out, err
}

// ListTokens implements [api.ListTokens].
func (s *Service) ListTokens(context.Context) ([]api.Token, error) {
	all, err := s.store.Tokens()
	if err != nil {
		return nil, err
	}
	names, err := s.store.GatewayNames()
	out := []api.Token{}
	for _, t := range all {
		if d, ok := s.membership.DescribeToken(t, names); ok {
			out = append(out, d)
		}
	}
	return out, err
}

// RevokeToken implements [api.RevokeToken].
func (s *Service) RevokeToken(ctx context.Context, ref string) (out api.Token, err error) {
	id, err := s.findToken(ref)
	if err != nil {
		return out, err
	}
	if err := done(s.store.RevokeToken(once(ctx), id)); err != nil {
		return out, deviceError(ref, err)
	}
	s.log.Info("join token revoked", "id", id)
	t, err := s.store.Token(id)
	if err != nil {
		return out, err
	}
	names, err := s.store.GatewayNames()
	out, _ = s.membership.DescribeToken(t, names)
	return out, err
}

// findToken returns the join token whose ID begins with ref.
func (s *Service) findToken(ref string) (id cluster.TokenID, err error) {
	all, err := s.store.Tokens()
	if err != nil {
		return id, err
	}
	var found []string
	for _, t := range all {
		_, join := s.membership.DescribeToken(t, nil)
		if join && len(ref) >= minTokenRef && strings.HasPrefix(t.ID.String(), strings.ToLower(ref)) {
			id, found = t.ID, append(found, t.ID.String())
		}
	}
	switch len(found) {
	case 0:
		return id, api.Errorf(api.NotFound, "`gatemesh token list` lists them", "no token has an id that begins with %q", ref)
	case 1:
		return id, nil
	}
	return id, api.Errorf(api.Ambiguous, "use one of these ids", "%q is ambiguous: %s", ref, nameFew(found))
}
