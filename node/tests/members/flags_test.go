package members

import (
	"gatemesh/node"
	"gatemesh/node/internal/membership"
	"gatemesh/node/nodetest"
)

// joinWith configures a gateway to join at a member, with a cluster key.
func joinWith(key membership.ClusterKey, member *nodetest.Gateway) func(*node.Config) {
	return func(cfg *node.Config) {
		cfg.Key = &key
		cfg.Join = member.Addr.String()
	}
}

// onlyToken configures a gateway with a join token instead of the cluster key. The token is read at each start.
func onlyToken(token *membership.JoinToken) func(*node.Config) {
	return func(cfg *node.Config) {
		cfg.Key = nil
		cfg.Token = token
	}
}

// onlyData configures a gateway with a data directory, and without the cluster key.
func onlyData(dir string) func(*node.Config) {
	return func(cfg *node.Config) {
		cfg.Data = dir
		cfg.Key = nil
	}
}

// replacing configures a gateway to join at a member, and to replace the gateway with the given name.
func replacing(name string, member *nodetest.Gateway) func(*node.Config) {
	return func(cfg *node.Config) {
		cfg.Join = member.Addr.String()
		cfg.Replace = name
	}
}

// noLAN turns the discovery on the LAN off.
func noLAN(cfg *node.Config) { cfg.MDNS = node.MDNSOff }
