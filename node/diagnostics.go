package node

import (
	"strings"

	"gatemesh/node/membership/datadir"
	"gatemesh/node/monitor/diagnostics"
	"gatemesh/node/service"
)

// ownDiagnostics returns what only the node knows for `gatemesh diagnostics`. A flag that is not listed here stays out.
func (n *Node) ownDiagnostics(log *diagnostics.Log) service.OwnDiagnostics {
	c := &n.cfg
	gatewayKey, _ := datadir.GatewayKey(n.key)
	own := service.OwnDiagnostics{
		Log: log, Name: c.Name, Secrets: []string{string(n.key.Seed()), string(gatewayKey[:])},
		Hosts: append(strings.Split(c.Join, ","), c.Public, c.Mesh, c.MeshPublic, c.TCPPublic),
		Flags: map[string]any{
			"data": c.Data, "name": c.Name, "listen": c.Listen, "public": c.Public, "mesh": c.Mesh, "mesh-public": c.MeshPublic,
			"join": c.Join, "capacity": c.Capacity, "standby": c.Standby, "site": c.Site, "pool": c.Pool, "dataplane": c.Dataplane,
			"allow-local-servers": c.AllowLocalServers, "health": c.Health, "health-metrics": c.HealthMetrics,
			"open-firewall": c.OpenFirewall, "mdns": c.MDNS, "forwarding": c.Forwarding, "virtual-address": c.Virtual, "dns": c.DNS,
			"admin": c.Admin, "admin-domain": c.AdminDomain, "admin-acme": c.AdminACME, "tcp": c.TCP, "tcp-public": c.TCPPublic,
			"bootstrap-expect": c.BootstrapExpect, "ephemeral": c.Ephemeral,
			// Of these it only tells whether they were given.
			"key": c.Key != nil, "token": c.Token != nil, "login": c.Login != nil, "import": c.Import != nil,
			"virtual-address-hook": len(c.VirtualHook) > 0, "admin-cert": c.AdminCert != "",
			"admin-url": c.AdminURL != "", "trusted-proxy": len(c.TrustedProxies) > 0,
		},
	}
	if u := c.adminURL(); u != nil {
		own.Hosts = append(own.Hosts, u.Host)
	}
	if c.Key != nil {
		own.Secrets = append(own.Secrets, string(c.Key[:]))
	}
	for _, arg := range c.VirtualHook[min(1, len(c.VirtualHook)):] { // any may hold the password of a cloud
		_, value, _ := strings.Cut(arg, "=")
		own.Secrets = append(own.Secrets, arg, value)
	}
	return own
}
