package main

import (
	"errors"
	"fmt"
	"net/netip"
	"strings"
)

// The server of TCP transfers through the gateway is in a third namespace:
//
//	pf-c: iperf3 ─► client ─► pf-g: gateway ─► pf-g2: iperf3
const (
	serverNS  = "pf-g2"
	iperfAddr = "10.98.0.2"
)

// bulk measures what one TCP stream costs a gateway that forwards the stream with NAT, from one card to another.
func (l *lab) bulk(c candidate, o options, add func(string, float64)) (err error) {
	link := serverLink
	if c.name == trunkName {
		link.ns = exitNS
	}
	defer func() { err = errors.Join(err, l.stopForwarding(c), l.unplugServer(link)) }()
	if err := l.plugServer(link); err != nil {
		return err
	}
	devices := l.devicesOf(1)
	g, err := l.startForwarding(c, -1, devices, deviceLink, link)
	if err != nil {
		return err
	}
	// The kernel's WireGuard sends no merged datagrams, so it would pay for the client's stack with every packet.
	if c.name == kernelName {
		if _, err := l.receiveInThread(deviceLink.name, clientNS, gatewayNS, -1); err != nil {
			return err
		}
	}
	g.inner = netip.MustParseAddr(iperfAddr)
	if err := l.connect(g, devices[0]); err != nil {
		return err
	}
	return l.bothWays(g, "bulk", o.seconds, add)
}

// plugServer creates the link between a gateway's namespace and the server's.
func (l *lab) plugServer(link cardLink) error {
	return l.ip(
		"link add "+link.name+" netns "+link.ns+" type veth peer name "+link.name+" netns "+link.farNS,
		"-n "+link.ns+" addr add 10.98.0.1/24 dev "+link.name,
		"-n "+link.farNS+" addr add "+link.farAddr+"/24 dev "+link.name,
		"-n "+link.ns+" link set "+link.name+" up",
		"-n "+link.farNS+" link set "+link.name+" up",
	)
}

func (l *lab) unplugServer(link cardLink) error {
	return l.ip("-n " + link.ns + " link del " + link.name)
}

// bothWays measures an upload to the server and a download.
func (l *lab) bothWays(g *gateway, metric string, seconds int, add func(string, float64)) error {
	return errors.Join(l.toServer(g, flow{metric + " up", ""}, seconds, add),
		l.toServer(g, flow{metric + " down", "-R"}, seconds, add))
}

// toServer measures a flow with a new iperf3 server.
func (l *lab) toServer(g *gateway, f flow, seconds int, add func(string, float64)) error {
	server, err := l.start(serverNS, -1, nil, "iperf3", "-s", "--forceflush", "-B", iperfAddr)
	if err != nil {
		return err
	}
	defer server.stop()
	listens := func() bool { return strings.Contains(server.text(), "Server listening") }
	if err = l.until(server, "iperf3 listens", listens); err == nil {
		err = l.flow(g, f, seconds, add)
	}
	if err != nil {
		return fmt.Errorf("%s: %w\n%s", f.metric, err, g.text())
	}
	return nil
}
