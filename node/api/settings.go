package api

import (
	"context"
	"net/http"
)

// Settings lists and changes the cluster's settings.
type Settings interface {
	// ListSettings returns all settings, by name.
	ListSettings(ctx context.Context) ([]Setting, error)
	// ChangeSettings changes several settings, all or none of them.
	ChangeSettings(ctx context.Context, values map[string]string) (ConfigApplied, error)
}

// Setting is one setting.
type Setting struct {
	Name    string `json:"name"`
	Value   string `json:"value"`
	Default string `json:"default"` // used while it is not set
	Empty   string `json:"empty"`   // word for the empty value; "" if it cannot be empty
	Meaning string `json:"meaning"`
}

// ListSettings implements [Settings].
func (c *Client) ListSettings(ctx context.Context) ([]Setting, error) {
	return call[[]Setting](ctx, c, http.MethodGet, "/v1/settings", nil)
}

// ChangeSettings implements [Settings].
func (c *Client) ChangeSettings(ctx context.Context, values map[string]string) (ConfigApplied, error) {
	return call[ConfigApplied](ctx, c, http.MethodPatch, "/v1/settings", values)
}

func settingRoutes(mux *router, s Settings) {
	routeList(mux, "GET /v1/settings", s.ListSettings)
	change := func(ctx context.Context, _ string, values map[string]string) (ConfigApplied, error) {
		return s.ChangeSettings(ctx, values)
	}
	routeEdit(mux, "PATCH /v1/settings", change, func(ctx context.Context, _ string) (map[string]string, error) {
		all, err := s.ListSettings(ctx)
		values := map[string]string{}
		for _, x := range all {
			values[x.Name] = x.Value
		}
		return values, err
	})
}
