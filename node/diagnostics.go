package node

import (
	"reflect"
	"strings"

	"gatemesh/node/membership/datadir"
	"gatemesh/node/monitor/diagnostics"
	"gatemesh/node/service"
)

// ownDiagnostics returns what only the node knows for `gatemesh diagnostics`.
func (n *Node) ownDiagnostics(log *diagnostics.Log) service.OwnDiagnostics {
	c := &n.cfg
	gatewayKey, _ := datadir.GatewayKey(n.key)
	own := service.OwnDiagnostics{
		Log: log, Name: c.Name, Secrets: []string{string(n.key.Seed()), string(gatewayKey[:])},
		Hosts: append(strings.Split(c.Join, ","), c.Public, c.Mesh, c.MeshPublic, c.TCPPublic),
		Flags: map[string]any{"token": c.Token != nil, "login": c.Login != nil, "import": c.Import != nil},
	}
	for _, f := range c.Flags() {
		value := reflect.ValueOf(f.Field).Elem()
		if own.Flags[f.Name] = !value.IsZero(); f.Has(FlagPublic) {
			own.Flags[f.Name] = value.Interface()
		}
	}
	if u := c.adminURL(); u != nil {
		own.Hosts = append(own.Hosts, u.Host)
	}
	if c.Key != nil {
		own.Secrets = append(own.Secrets, string(c.Key[:]))
	}
	for _, arg := range c.VirtualHook[min(1, len(c.VirtualHook)):] { // any argument may hold a cloud credential
		_, value, _ := strings.Cut(arg, "=")
		own.Secrets = append(own.Secrets, arg, value)
	}
	return own
}
