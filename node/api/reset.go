package api

import (
	"context"
	"net/http"
)

// Resets takes this gateway out of its cluster.
type Resets interface {
	// ResetGateway moves this gateway's devices to others, ends its membership and stops it. The next start makes it a new
	// gateway.
	ResetGateway(ctx context.Context, r Reset) (ResetDone, error)
}

// Reset is a request to leave the cluster.
type Reset struct {
	Force bool `json:"force"` // reset although other gateways are connected
}

// ResetDone is the result.
type ResetDone struct {
	Cluster string `json:"cluster"` // the one that it left
	Saved   string `json:"saved"`   // directory where the next start puts a copy of its data
	Moved   int    `json:"moved"`   // devices that other gateways have contact to
	Left    int    `json:"left"`    // devices that have not moved yet
	Told    int    `json:"told"`    // other gateways that know of it
}

// ResetGateway implements [Resets].
func (c *Client) ResetGateway(ctx context.Context, r Reset) (ResetDone, error) {
	return callUntimed[ResetDone](ctx, c, http.MethodPost, "/v1/reset", r)
}

func resetRoutes(mux *router, s Resets) {
	route(mux, "POST /v1/reset", func(ctx context.Context, _ string, r Reset) (ResetDone, error) {
		return s.ResetGateway(ctx, r)
	})
}
