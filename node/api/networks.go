package api

import (
	"context"
	"net/http"
	"net/netip"
	"net/url"
	"reflect"
	"strconv"
)

// Networks manages the named networks behind gateways.
type Networks interface {
	ListNetworks(ctx context.Context) ([]Network, error)
	ShowNetwork(ctx context.Context, name string) (Network, error)
	AddNetwork(ctx context.Context, n NewNetwork) (Network, error)
	ChangeNetwork(ctx context.Context, name string, c NetworkChange) (Network, error)
	// RemoveNetwork refuses a network that rules name or a branch needs, unless force is set.
	RemoveNetwork(ctx context.Context, name string, force bool) error
}

// NewNetwork describes a network to add, also in a [Config].
type NewNetwork struct {
	Name     string         `json:"name"`
	Prefixes []netip.Prefix `json:"prefixes"`
	Via      []string       `json:"via"`             // names or IDs of the gateways that reach it
	Probe    string         `json:"probe,omitempty"` // an address in it for ICMP echo, or address:port for TCP; "": none
	Routed   bool           `json:"routed"`          // packets keep the device's address, instead of being masqueraded
}

// Network is a named range of addresses behind gateways.
type Network struct {
	NewNetwork
	Exits    []Exit     `json:"exits"`    // one for each of Via
	Routes   []LANRoute `json:"routes"`   // that the router of a routed network needs
	Problems []Check    `json:"problems"` // as in doctor
}

// Health of an [Exit].
const (
	ExitHealthy     = "healthy"
	ExitDraining    = "draining"    // or starting: it keeps its flows, and others get the new ones
	ExitMasquerades = "masquerades" // likewise: the network is routed, but the gateway runs in userspace
	ExitUnsure      = "unsure"      // likewise: its probe has just begun, stopped or resumed to be answered
	ExitProbeFails  = "probe fails"
	ExitUnavailable = "unavailable" // it runs, but carries no packets
	ExitDown        = "down"
)

// Exit is a gateway that offers a network, as the answering gateway sees it.
type Exit struct {
	Gateway string `json:"gateway"`
	ID      string `json:"id"`
	Health  string `json:"health"`
	Rank    int    `json:"rank"`              // 1: new flows of the answering gateway's devices leave there; 0: none do, nor old ones
	Problem string `json:"problem,omitempty"` // why the probe failed; known only of the answering gateway
}

// LANRoute is a route back to devices.
type LANRoute struct {
	To  netip.Prefix `json:"to"`
	Via netip.Addr   `json:"via"` // a virtual address, or else a gateway's; "": none is known to lie in the network
}

// NetworkChange changes the fields of a [NewNetwork] that are not nil.
type NetworkChange struct {
	Prefixes *[]netip.Prefix `json:"prefixes,omitempty"`
	Via      *[]string       `json:"via,omitempty"`
	Probe    *string         `json:"probe,omitempty"`
	Routed   *bool           `json:"routed,omitempty"`
}

func networkRoutes(mux *router, s Networks) {
	routeList(mux, "GET /v1/networks", s.ListNetworks)
	routeBody(mux, "POST /v1/networks", s.AddNetwork)
	route(mux, "GET /v1/networks/{ref}", func(ctx context.Context, ref string, _ none) (Network, error) { return s.ShowNetwork(ctx, ref) })
	routeEdit(mux, "PATCH /v1/networks/{ref}", s.ChangeNetwork, s.ShowNetwork)
	type query struct {
		Force bool `query:"force"`
	}
	mux.add("DELETE /v1/networks/{ref}", Operation{Query: typeOf[query](), Out: reflect.TypeFor[none]()},
		func(w http.ResponseWriter, r *http.Request) error {
			q, err := decodeQuery[query](r.URL.Query())
			if err == nil {
				_, err = readBody[none](w, r, maxBody)
			}
			if err != nil {
				return err
			}
			return replyWith(w, none{}, s.RemoveNetwork(r.Context(), r.PathValue("ref"), q.Force))
		})
}

func network(name string) string { return "/v1/networks/" + url.PathEscape(name) }

// ListNetworks implements [Networks].
func (c *Client) ListNetworks(ctx context.Context) ([]Network, error) {
	return call[[]Network](ctx, c, http.MethodGet, "/v1/networks", nil)
}

// ShowNetwork implements [Networks].
func (c *Client) ShowNetwork(ctx context.Context, name string) (Network, error) {
	return call[Network](ctx, c, http.MethodGet, network(name), nil)
}

// AddNetwork implements [Networks].
func (c *Client) AddNetwork(ctx context.Context, n NewNetwork) (Network, error) {
	return call[Network](ctx, c, http.MethodPost, "/v1/networks", n)
}

// ChangeNetwork implements [Networks].
func (c *Client) ChangeNetwork(ctx context.Context, name string, change NetworkChange) (Network, error) {
	return call[Network](ctx, c, http.MethodPatch, network(name), change)
}

// RemoveNetwork implements [Networks].
func (c *Client) RemoveNetwork(ctx context.Context, name string, force bool) error {
	_, err := call[none](ctx, c, http.MethodDelete, network(name)+"?force="+strconv.FormatBool(force), nil)
	return err
}
