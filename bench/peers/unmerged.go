package main

import (
	"errors"
	"fmt"
)

var unmergedFlows = []flow{
	{"tcp 1 up unmerged", "-P 1"},
	{"tcp 1 down unmerged", "-P 1 -R"},
}

// unmerged measures one client on a link that carries each datagram separately, as if the client had no segmentation
// offload and the network cards merged nothing.
func (l *lab) unmerged(c candidate, o options, add func(string, float64)) (err error) {
	defer l.stopAll()
	defer func() { err = errors.Join(err, l.limitSegments(1<<16-1)) }()
	if err := l.limitSegments(1); err != nil {
		return err
	}
	devices := l.devicesOf(1)
	g, err := c.start(l, -1, devices)
	if err != nil {
		return err
	}
	if err := l.connect(g, devices[0]); err != nil {
		return err
	}
	server, err := l.start(gatewayNS, -1, nil, "iperf3", "-s", "-B", g.inner.String())
	if err != nil {
		return err
	}
	if err := l.until(server, "iperf3 listens", func() bool { return l.answers(g) }); err != nil {
		return err
	}
	for _, f := range unmergedFlows {
		if err := l.flow(g, f, o.seconds, add); err != nil {
			return fmt.Errorf("%s: %w\n%s", f.metric, err, g.text())
		}
	}
	return nil
}

// limitSegments sets how many packets a super-packet may have on the link between client and gateway.
func (l *lab) limitSegments(n int) (err error) {
	for _, ns := range []string{clientNS, gatewayNS} {
		_, failed := l.run("", "ip", "-n", ns, "link", "set", "veth0", "gso_max_segs", fmt.Sprint(n))
		err = errors.Join(err, failed)
	}
	return err
}
