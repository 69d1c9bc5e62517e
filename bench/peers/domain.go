package main

import (
	"errors"
	"fmt"
	"net/netip"
)

// domain measures one TCP stream as the part "bulk" does: first to the server's address, and then through the same
// gateway to the server's name in a domain network.
func (l *lab) domain(c candidate, o options, add func(string, float64)) (err error) {
	defer func() { err = errors.Join(err, l.stopForwarding(c), l.unplugServer(serverLink)) }()
	g, err := l.startResolving(c, "domain")
	if err != nil {
		return err
	}
	child, err := l.startLoad(job{Queries: &queryJob{g.inner, 1}}, -1)
	if err != nil {
		return err
	}
	defer child.end()
	got, _, err := child.phase()
	if err != nil {
		return err
	}
	server := netip.MustParseAddr(iperfAddr)
	if got.Resolved == server {
		return errors.New("the name has no synthetic address")
	}
	figures := map[string]float64{}
	record := func(metric string, value float64) {
		figures[metric] = value
		add(metric, value)
	}
	for _, network := range []struct {
		name string
		to   netip.Addr
	}{{"ordinary", server}, {"domain", got.Resolved}} {
		if err := l.ip(
			fmt.Sprintf("netns exec %s wg set %s peer %s allowed-ips %v", clientNS, clientTUN, text(g.public), network.to),
			fmt.Sprintf("-n %s route add %v dev %s", clientNS, network.to, clientTUN),
		); err != nil {
			return err
		}
		g.inner = network.to
		if err := l.bothWays(g, network.name, o.seconds, record); err != nil {
			return err
		}
	}
	for _, cost := range []string{" up s/GB", " down s/GB"} {
		add("domain ÷ ordinary"+cost, figures["domain"+cost]/figures["ordinary"+cost])
	}
	return nil
}
