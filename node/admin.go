package node

import (
	"context"
	"crypto/tls"
	"net"

	"gatemesh/cluster"
	"gatemesh/node/admin"
	"gatemesh/node/api"
	"gatemesh/node/monitor/health"
)

// serveAdmin answers requests on the admin port until ctx ends.
func (n *Node) serveAdmin(ctx context.Context, l net.Listener, certificates *tls.Config) error {
	return admin.Serve(ctx, l, admin.Config{
		Service: n.service, TLS: certificates, Identify: withActor, Version: n.cfg.Version, Log: n.log.With("component", "admin"),
		Open: health.Routes(n.Health()), Proxy: admin.Proxy{URL: n.cfg.adminURL(), Trusted: n.cfg.TrustedProxies},
	})
}

// withActor makes the audit log name the caller of a request.
func withActor(ctx context.Context, c api.Caller) context.Context {
	if c.Role == "" {
		return cluster.WithActor(ctx, cluster.Actor{Name: "unknown", Source: "https from " + c.Address.String()})
	}
	return cluster.WithActor(ctx, cluster.Actor{Name: c.Name, Source: c.Method + " from " + c.Address.String()})
}
