package certificate

import (
	"errors"
	"fmt"
	"net"
	"net/url"
	"slices"
	"strings"

	"gatemesh/cluster"
)

// loopback names are safe to permit, and ensure that every CA has constraints for DNS names, IPv4 and IPv6.
var loopback = []string{"localhost", "127.0.0.1", "::1"}

// names holds the host names and addresses of a cluster. Each list is sorted.
type names struct {
	own    []string // refer to this gateway
	shared []string // may refer to any gateway
	all    []string
}

// readNames returns the names of the cluster. own may be newer than this gateway's entry in the store.
func readNames(store *cluster.Store, own cluster.Gateway) (n names, err error) {
	gateways, err := store.Gateways()
	if err != nil {
		return n, fmt.Errorf("read gateways: %w", err)
	}
	members, err := store.Admissions()
	if err != nil {
		return n, fmt.Errorf("read admissions: %w", err)
	}
	gateways = slices.DeleteFunc(gateways, func(g cluster.Gateway) bool { // an evicted gateway may have forged entries
		return !slices.ContainsFunc(members, func(a cluster.Admission) bool { return cluster.NodeOf(a.Key) == g.Node })
	})
	pool, err := store.Pool()
	if err != nil && !errors.Is(err, cluster.ErrNoPool) {
		return n, fmt.Errorf("read pool: %w", err)
	}
	setting, err := store.AdminSetting(cluster.SettingAdminNames)
	if err != nil {
		return n, fmt.Errorf("read %s: %w", cluster.SettingAdminNames, err)
	}
	given, _ := cluster.ParseAdminNames(setting) // this version never stores an invalid value
	for _, name := range given {
		n.shared = append(n.shared, name, strings.TrimPrefix(name, "*."))
	}
	for _, prefix := range pool.All() {
		for _, p := range pool.Gateway(prefix) {
			n.shared = append(n.shared, p.Addr().String())
		}
	}
	for _, g := range append(gateways, own) {
		n.all = append(n.all, namesOf(g)...)
		for _, a := range g.Virtual {
			n.shared = append(n.shared, a.String())
		}
	}
	n.own, n.shared = sorted(namesOf(own), loopback), sorted(n.shared)
	n.all = sorted(n.all, n.own, n.shared)
	return n, nil
}

// namesOf returns the host names and addresses of a gateway.
func namesOf(g cluster.Gateway) (names []string) {
	public, _, _ := net.SplitHostPort(g.Public)
	hosts := []string{public, hostOf(g.Admin)}
	for _, a := range g.Mesh {
		hosts = append(hosts, a.Addr().String())
	}
	for _, host := range hosts {
		if name, ok := cluster.CertificateName(host); ok {
			names = append(names, name)
		}
	}
	return names
}

// hostOf returns the host of a URL; "" if it has none.
func hostOf(address string) string {
	u, err := url.Parse(address)
	if err != nil {
		return ""
	}
	return u.Hostname()
}

func sorted(lists ...[]string) []string {
	all := slices.Concat(lists...)
	slices.Sort(all)
	return slices.Compact(all)
}
