package membership

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/loop"
)

// In a replacement, a new gateway takes over the name, public address, capacity, role, site and networks of a dead gateway,
// which is removed. It cannot take over the gateway key, which no other gateway and no backup has.

const (
	// replaceWait is how long a gateway must be absent before a newcomer replaces it. The newcomer needs this time to find the
	// other members.
	replaceWait = 10 * time.Second
	replacePoll = 250 * time.Millisecond
)

// inherit copies the settings of old into own, except for settings that own has from flags. The copies count as an
// administrator's changes, so they last until a flag changes. A public address that old detected automatically is not copied.
func inherit(own *cluster.Gateway, old cluster.Gateway) {
	if own.Told == "" { // own has never started
		usual := Advertised{Capacity: DefaultCapacity}
		text, _ := json.Marshal(lastApplied{usual, usual}) // cannot fail for strings and numbers
		own.Told, own.Format = string(text), cluster.Format
	}
	flags, was := lastAppliedBy(*own).Flags, lastAppliedBy(old)
	if flags.Name == "" {
		own.Name = old.Name
	}
	if detected := was.Flags.Public == "" && old.Public == was.Wrote.Public; flags.Public == "" && !detected {
		own.Public = old.Public
	}
	if flags.Capacity == DefaultCapacity {
		own.Capacity = old.Capacity
	}
	if flags.Site == "" {
		own.Site = old.Site
	}
	own.Standby = own.Standby || old.Standby
}

// otherMembers returns the entries of the members other than self.
func otherMembers(store *cluster.Store, self cluster.GatewayID) ([]cluster.Gateway, error) {
	all, err := store.Members()
	if err != nil {
		return nil, fmt.Errorf("read gateways: %w", err)
	}
	return slices.DeleteFunc(all, func(g cluster.Gateway) bool { return g.Node == self }), nil
}

// findOther returns the member other than self whose name or ID is ref. Errors have a hint.
func findOther(store *cluster.Store, self cluster.GatewayID, ref string) (cluster.Gateway, error) {
	all, err := otherMembers(store, self)
	if err != nil {
		return cluster.Gateway{}, err
	}
	g, err := cluster.MatchGateway(all, ref)
	if errors.Is(err, cluster.ErrNotFound) {
		var names []string
		for _, other := range all {
			names = append(names, api.OneLine(other.Name))
		}
		return g, api.Errorf(api.NotFound, "the gateways are: "+strings.Join(names, ", "), "there is no gateway %q to replace", ref)
	}
	return g, err
}

// Replace makes the stopped gateway self replace the member whose name or ID is ref. It returns that member's name.
func Replace(ctx context.Context, store *cluster.Store, self cluster.GatewayID, ref string) (string, error) {
	old, err := findOther(store, self, ref)
	if err != nil {
		return "", err
	}
	return old.Name, store.ReplaceGateway(ctx, old.Node, inherit)
}

// FormerOnHost returns the name of the member other than self that had this host name or one of these addresses. It returns ""
// unless exactly one member matches.
func FormerOnHost(store *cluster.Store, self cluster.GatewayID, hostname string, addrs []netip.Addr) (string, error) {
	all, err := otherMembers(store, self)
	all = slices.DeleteFunc(all, func(g cluster.Gateway) bool {
		return (hostname == "" || g.Hostname != hostname) && !slices.ContainsFunc(g.Mesh, func(a netip.AddrPort) bool {
			return !a.Addr().IsLoopback() && slices.Contains(addrs, a.Addr())
		})
	})
	if len(all) != 1 {
		return "", err
	}
	return all[0].Name, nil
}

// ReplaceAtStart makes this gateway replace the member whose name or ID is ref, unless that member turns out to be alive. It
// acts only at the start at which the gateway joins, because the flag may remain in a service's settings. A failure is logged,
// and the gateway keeps running.
func (m *Manager) ReplaceAtStart(ctx context.Context, ref string) {
	if ref == "" {
		return
	}
	old, err := findOther(m.store, m.self, ref)
	if !m.cluster.Joined {
		if err != nil {
			return // replaced at an earlier start
		}
		err = errors.New("--replace acts only at the start at which a gateway joins; reset this gateway and join again")
	}
	for end := time.Now().Add(replaceWait); err == nil && time.Now().Before(end); {
		if err = loop.Sleep(ctx, replacePoll); m.Alive()[old.Node] {
			err = errors.New("the gateway to replace is alive")
		}
	}
	if err == nil && len(m.Alive()) == 1 {
		err = errors.New("this gateway reaches no member, and cannot tell whether the gateway to replace is dead")
	}
	if err == nil {
		err = m.store.ReplaceGateway(cluster.WithActor(ctx, cluster.Actor{Name: "up --replace"}), old.Node, inherit)
	}
	switch {
	case err == nil:
		m.log.Info("gateway replaced", "gateway", old.Name, "id", old.Node)
	case ctx.Err() == nil:
		m.log.Error("gateway not replaced", "gateway", ref, "err", err)
	}
}
