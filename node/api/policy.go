package api

import (
	"context"
	"net/http"
	"net/url"
)

// Policies decides which gateway serves a device.
type Policies interface {
	ShowPolicy(ctx context.Context) (Policy, error)
	// SetPolicy chooses how devices are shared from now on. It moves none that are connected.
	SetPolicy(ctx context.Context, c PolicyChange) (Policy, error)
	// Prefer makes the preference of a tag, after all others, or changes it where it stands.
	Prefer(ctx context.Context, tag string, p NewPreference) (Policy, error)
	RemovePreference(ctx context.Context, tag string) (Policy, error)
}

// Policy is all that decides on the gateway of a device: its preference, then the site at which it knocks, then the policy.
type Policy struct {
	Policy      string       `json:"policy"`      // least-loaded, round-robin or weighted
	Preferences []Preference `json:"preferences"` // the first for any of its tags counts for a device
	Sites       []Site       `json:"sites"`       // by name
}

// Preference says where the devices with a tag are served if possible.
type Preference struct {
	Tag      string   `json:"tag"`
	Prefer   string   `json:"prefer"`   // GATEWAY or site:SITE
	Gateways []string `json:"gateways"` // names of the preferred ones
	Problem  string   `json:"problem"`  // why none of them takes devices now; "": one does
}

// Site is the gateways that stand at one place.
type Site struct {
	Name     string   `json:"name"`
	Gateways []string `json:"gateways"` // names
}

// PolicyChange is the wanted policy.
type PolicyChange struct {
	Policy string `json:"policy"`
}

// NewPreference is what a tag is to prefer.
type NewPreference struct {
	Prefer string `json:"prefer"`          // a gateway's name or ID, or site:SITE
	Force  bool   `json:"force,omitempty"` // although no device has the tag, or there is no such gateway or site yet
}

// ShowPolicy implements [Policies].
func (c *Client) ShowPolicy(ctx context.Context) (Policy, error) {
	return call[Policy](ctx, c, http.MethodGet, "/v1/policy", nil)
}

// SetPolicy implements [Policies].
func (c *Client) SetPolicy(ctx context.Context, ch PolicyChange) (Policy, error) {
	return call[Policy](ctx, c, http.MethodPut, "/v1/policy", ch)
}

// Prefer implements [Policies].
func (c *Client) Prefer(ctx context.Context, tag string, p NewPreference) (Policy, error) {
	return call[Policy](ctx, c, http.MethodPut, preference(tag), p)
}

// RemovePreference implements [Policies].
func (c *Client) RemovePreference(ctx context.Context, tag string) (Policy, error) {
	return call[Policy](ctx, c, http.MethodDelete, preference(tag), nil)
}

func preference(tag string) string { return "/v1/preferences/" + url.PathEscape(tag) }

func policyRoutes(mux *router, s Policies) {
	routeGet(mux, "GET /v1/policy", s.ShowPolicy)
	routeBody(mux, "PUT /v1/policy", s.SetPolicy)
	route(mux, "PUT /v1/preferences/{ref}", s.Prefer)
	route(mux, "DELETE /v1/preferences/{ref}", func(ctx context.Context, tag string, _ none) (Policy, error) {
		return s.RemovePreference(ctx, tag)
	})
}
