package client

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"net/netip"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/internal/loop"
	"gatemesh/vpn/client/control"
)

const (
	fetchTimeout  = 30 * time.Second
	lookupTimeout = 5 * time.Second
	// newKeyTimeout is the timeout for a handshake with a new cluster key.
	newKeyTimeout = 3 * time.Second
)

// follow keeps the device's configuration in sync with the cluster until ctx is done.
func (a *Client) follow(ctx context.Context) {
	backoff := loop.Backoff{Min: time.Second, Max: time.Minute}
	for wait := time.Duration(0); ; {
		a.outdated.clear()
		var retry <-chan time.Time
		assigned := a.assignedGateway()
		if err := errors.Join(a.fetch(ctx, assigned), a.apply(), a.syncBackupPeers(ctx), a.adoptKey(ctx)); err == nil {
			wait = 0
		} else if ctx.Err() == nil {
			if wait == 0 {
				a.log.Warn("cannot sync the configuration with the cluster; retrying", "error", err)
			}
			wait = backoff.Next(wait)
			retry = time.After(wait)
		}
		if a.assignedGateway() != assigned { // the list of gateways or their addresses have changed
			a.outdated.raise()
		}
		if !loop.Wait(ctx, a.outdated, retry) {
			return
		}
	}
}

// assignedGateway returns the name of the only gateway to which the preferred endpoint led when this connection began,
// or "".
func (a *Client) assignedGateway() string {
	state := a.store.State()
	return state.gatewayAt(*a.preferredAddrs.Load())
}

// resolvePreferred looks the preferred name up, because the search may have ended before its own lookup did. If the
// name leads to another gateway than the last lookup did, resolvePreferred has that reported.
func (a *Client) resolvePreferred(ctx context.Context, endpoint string) {
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	addrs, err := a.resolve(ctx, endpoint)
	if err != nil { // there is no preferred endpoint, or its last addresses stay in use
		return
	}
	before := a.assignedGateway()
	a.preferredAddrs.Store(&addrs)
	if a.assignedGateway() != before {
		a.outdated.raise()
	}
}

// fetch reports the assigned gateway and any fault of the host, gets the configuration from the gateway that serves the
// device, and saves it.
func (a *Client) fetch(ctx context.Context, assigned string) error {
	ctx, cancel := context.WithTimeout(ctx, fetchTimeout)
	defer cancel()
	config, err := a.client.Load().Fetch(ctx, assigned, a.connection().fault, a.store.State().Config.Epochs)
	if err != nil {
		return fmt.Errorf("fetch the configuration: %w", err)
	}
	var before, after State
	addr := a.tunnel.clusterPeer().endpoint
	under := a.tunnel.clusterKey()
	gateway := a.connection().pong.Gateway
	err = a.saveConfig(config, func(s *State, verified control.Config) error {
		before = *s
		if err := s.receive(verified, under); err != nil {
			return err
		}
		s.use(addr, gateway)
		after = *s
		return nil
	})
	if err != nil {
		return err
	}
	a.fetched.raise()
	if after.Config.Version != before.Config.Version {
		a.log.Info("new configuration", "gateways", len(config.Gateways), "routes", len(after.Config.Routes))
	}
	if after.Config.MTU != before.Config.MTU {
		a.pathChanged.raise()
	}
	return nil
}

// apply applies the saved configuration to WireGuard and, as far as hostSettings allows, to the network.
func (a *Client) apply() error {
	a.applying.Lock()
	defer a.applying.Unlock()
	state := a.store.State()
	if !state.configured() && a.options.KillSwitch {
		return a.options.Network.Apply(a.hostSettings(control.Config{}))
	} else if !state.configured() { // the kill switch of an earlier run stays until a configuration says otherwise
		return nil
	}
	config := state.Config
	if source := sourceAddress(config.Addresses); source != a.source {
		a.source = source
		a.client.Store(control.NewClient(control.ClientConfig{
			Source: source, Report: a.options.Report, Send: a.tap.inject, Changed: a.outdated.raise,
		}))
	}
	a.tap.setMTU(configuredMTU(config))
	settings := a.hostSettings(config)
	a.settings.Store(&settings)
	err := errors.Join(a.tunnel.setAllowed(slices.Concat(config.Routes, control.ServerPrefixes())),
		a.options.Network.Apply(settings))
	a.mu.Lock()
	defer a.mu.Unlock()
	a.current.applyErr = err
	a.applied.raise()
	return err
}

// sourceAddress returns the source address for control packets. It prefers IPv4, which has the smaller header.
func sourceAddress(addresses []netip.Prefix) netip.Addr {
	return addresses[max(0, slices.IndexFunc(addresses, func(p netip.Prefix) bool { return p.Addr().Is4() }))].Addr()
}

// syncBackupPeers maintains a backup peer for each backup gateway (docs/design/failover.md). It also resolves the names of
// all gateways, so that Client.check can use their addresses. While the tunnel is on a fallback path, it only removes
// the backup peers.
func (a *Client) syncBackupPeers(ctx context.Context) error {
	if a.onFallback() {
		return a.tunnel.setBackupPeers(nil)
	}
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	var lookups errgroup.Group
	lookups.SetLimit(16)
	for _, endpoint := range distinct(endpointsOf(a.store.State().Config.Gateways)) {
		lookups.Go(func() error {
			_, _ = a.resolve(ctx, endpoint) // on failure, the cached addresses are used
			return nil
		})
	}
	_ = lookups.Wait()
	state := a.store.State()
	current := a.tunnel.clusterPeer().endpoint
	backupPeers := map[key]netip.AddrPort{}
	var unresolved error
	for _, g := range state.Config.Gateways {
		addrs := state.addressesOf(g.Endpoint)
		sameFamily := slices.IndexFunc(addrs, func(a netip.AddrPort) bool {
			return a.Addr().Is4() == current.Addr().Is4()
		})
		switch {
		case !g.Backup, g.Down && len(addrs) == 0:
		case len(addrs) == 0:
			unresolved = fmt.Errorf("cannot look up the backup gateway %s", g.Endpoint)
		default:
			backupPeers[g.PublicKey] = addrs[max(0, sameFamily)]
		}
	}
	if err := a.tunnel.setBackupPeers(backupPeers); err != nil {
		return err
	}
	return unresolved
}

// adoptKey switches to the cluster's new WireGuard key, if there is one. The old key carries traffic until a handshake
// with the new key completes. The old key stays on disk until a ping sent with the new key is answered.
func (a *Client) adoptKey(ctx context.Context) error {
	next := key(a.store.State().Config.ClusterKey)
	if next == a.tunnel.clusterKey() {
		return nil
	}
	defer a.tunnel.abandon(next)
	var began time.Time
	answered := false
	for addr := range a.endpointsForNewKey(ctx) {
		if loop.Sleep(ctx, a.tunnel.bind.untilNextInitiation()) != nil {
			return nil
		}
		began = time.Now()
		answered = a.tryKey(ctx, next, addr)
		if answered {
			break
		}
	}
	if !answered {
		return errors.New("no handshake response for the cluster's new key; the old key stays in use")
	}
	if err := a.tunnel.setClusterKey(next); err != nil {
		return err
	}
	a.log.Info("changed to the cluster's new key")
	// All clients switch keys at once, which may slow the gateway down. Lengthen the timeouts of the tunnel check, so
	// that needless reconnection attempts do not add to the gateway's load.
	a.raiseRoundTrip(time.Since(began))
	a.checkNow.raise()
	return nil
}

// endpointsForNewKey yields the current endpoint. If the key in use is exposed, that endpoint may be a thief's, and all
// others follow.
func (a *Client) endpointsForNewKey(ctx context.Context) iter.Seq[netip.AddrPort] {
	return func(yield func(netip.AddrPort) bool) {
		state := a.store.State()
		if !yield(a.tunnel.clusterPeer().endpoint) || !isExposed(a.tunnel.clusterKey(), state.Config.Epochs) {
			return
		}
		for _, endpoint := range distinct(slices.Concat(state.Former, state.order())) {
			addrs, _ := a.resolve(ctx, endpoint) // an HTTP proxy may still know the name
			for _, addr := range append(addrs, a.tcp.address(state.overTCP([]string{endpoint})[0])) {
				if !yield(addr) {
					return
				}
			}
		}
	}
}

// tryKey reports whether a handshake with a key completes at addr. The current session is not affected.
func (a *Client) tryKey(ctx context.Context, k key, addr netip.AddrPort) bool {
	ctx, cancel := context.WithTimeout(ctx, newKeyTimeout)
	defer cancel()
	return a.tunnel.initiate(k, addr) == nil && a.tunnel.awaitHandshake(ctx, k)
}
