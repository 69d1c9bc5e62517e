package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"strconv"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster"
	"gatemesh/mesh"
	"gatemesh/node/admin"
	"gatemesh/node/api"
	"gatemesh/node/loop"
	"gatemesh/node/membership"
	"gatemesh/node/monitor/health"
	"gatemesh/node/session"
)

// healthRetry is the interval between attempts to open the health port.
const healthRetry = 2 * time.Second

// validateHealth checks and normalizes the address of the health port.
func (c *Config) validateHealth() error {
	if c.Health == "" {
		return nil
	}
	host, port, err := membership.SplitPort(c.Health)
	if _, notAddr := netip.ParseAddr(host); err != nil || port == 0 || host != "" && host != "localhost" && notAddr != nil {
		return api.Hintf("use --health :8080, --health ADDRESS:PORT or --health none", "health address %.80q is not [ADDR]:PORT", c.Health)
	}
	c.Health = net.JoinHostPort(host, strconv.Itoa(int(port)))
	return nil
}

// healthPort returns the port of Config.Health; 0: there is none.
func (c *Config) healthPort() uint16 {
	_, port, _ := membership.SplitPort(c.Health)
	return port
}

// plainRoutes returns the handlers of the health port by URL pattern. They are served even while the gateway is still joining.
func (n *Node) plainRoutes() map[string]http.Handler {
	routes := health.Routes(n.Health())
	if n.cfg.HealthMetrics {
		routes["GET /metrics"] = http.HandlerFunc(n.servePlainMetrics)
	}
	return routes
}

// openHealth serves the health port, if configured. A port that is in use fails the startup. If the host lacks the address,
// openHealth keeps retrying in the background and devices are served meanwhile.
func (n *Node) openHealth(ctx context.Context, g *errgroup.Group) error {
	if n.cfg.Health == "" {
		return nil
	}
	network, routes := cmp.Or(n.cfg.Network, mesh.System), n.plainRoutes()
	l, err := network.Listen(n.cfg.Health)
	if err != nil && !isAddressMissing(err) {
		return portInUse("TCP", n.cfg.Health, "--health", err)
	}
	g.Go(func() error {
		for {
			if err == nil {
				err = admin.ServePlain(ctx, l, routes, n.log.With("component", "health"))
			}
			if ctx.Err() != nil {
				return nil
			}
			n.log.Warn("health port is not open; the gateway keeps trying", "health", n.cfg.Health, "err", err)
			for ; err != nil; l, err = network.Listen(n.cfg.Health) {
				if loop.Sleep(ctx, healthRetry) != nil {
					return nil
				}
			}
		}
	})
	return nil
}

// publishHealthPort stores the health port, so that other gateways block their devices' access to it. The gateway's store entry
// must exist.
func (n *Node) publishHealthPort(ctx context.Context) error {
	port := n.cfg.healthPort()
	if own, err := n.store.Gateway(n.self); err == nil && own.HealthPort != port {
		err := n.store.EditGateway(ctx, n.self, func(g *cluster.Gateway) { g.HealthPort = port })
		if err != nil && !errors.Is(err, cluster.ErrReadOnly) {
			return fmt.Errorf("write own entry: %w", err)
		}
	}
	return nil
}

// Health returns the health state reported to load balancers and systemd. It can be used before Run and after Close.
func (n *Node) Health() health.Gateway { return gatewayHealth{n.liveness, n} }

type gatewayHealth struct {
	*health.Liveness
	n *Node
}

func (h gatewayHealth) State() (role, reason string) {
	state, reason := h.n.sessions.HealthState()
	switch {
	case state != session.StateStopping && h.n.runCtx.Err() != nil:
		state, reason = session.StateStopping, "the gateway is stopping"
	case state == session.StateStarting && !h.n.connected.Load():
		reason = "waiting for its network or its cluster"
	}
	return string(state), reason
}

func (h gatewayHealth) Components() []health.Component {
	has := h.n.sessions.Has
	return []health.Component{
		health.Check("start", has(session.Starting), "it has not synced with its cluster yet"),
		health.Check("membership", h.n.membership.Silenced() || has(session.Surplus), "the cluster does not let it serve devices"),
		health.Check("mesh", has(session.Isolated), "it cannot reach other gateways and receives nothing from devices"),
		health.Check("dataplane", has(session.DataplaneDown), "its TUN device or its socket has failed"),
		health.Check("host", has(session.HostBroken) || h.n.connected.Load() && h.n.paths.Fails(), "it does not forward the packets of devices"),
		health.Check("probe", h.n.uplink.Fails(), "the network behind it does not answer"),
		health.Check("disk", h.n.store.Room().ReadOnly, "it is nearly full; changes are refused"),
	}
}

// servePlainMetrics serves metrics without authentication, and therefore without per-device series.
func (n *Node) servePlainMetrics(w http.ResponseWriter, r *http.Request) {
	if r.URL.Query().Has("devices") {
		http.Error(w, "per-device series are served only at the admin port, with an API token", http.StatusForbidden)
		return
	}
	b, err := n.service.SharedMetrics(r.Context())
	if err != nil { // the error may reveal file paths
		http.Error(w, "there are no metrics now; `gatemesh metrics` at the gateway says why", http.StatusServiceUnavailable)
		return
	}
	w.Header().Set("Content-Type", api.MetricsText)
	_, _ = w.Write(b) // the client went away
}
