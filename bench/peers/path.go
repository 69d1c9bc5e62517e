package main

import (
	"errors"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"strings"

	"gatemesh/node/api"
)

// path is a way from a client through a gatemesh gateway to the server.
type path struct {
	name      string
	dataplane string
	ownClient bool     // gatemesh connect; otherwise wireguard-go
	flags     []string // of gatemesh connect
	blockUDP  bool
}

var (
	tunPath       = path{name: "tun", dataplane: "tun"}
	userspacePath = path{name: "userspace", dataplane: "userspace"}
	udpPath       = path{name: "udp", dataplane: "tun", ownClient: true}
	websocketPath = path{name: "websocket", dataplane: "tun", ownClient: true, blockUDP: true}
	forwardPath   = path{
		name:      "forward",
		dataplane: "tun",
		ownClient: true,
		flags:     []string{"--forward", "5201:" + iperfAddr + ":5201"},
	}
)

// onPath sets up a path over a line, and calls measure. The zero line is the plain veth pair. In g, inner is the
// address at which the client reaches the server. client is nil for wireguard-go.
func (l *lab) onPath(c candidate, p path, n line, measure func(g *gateway, client *process) error) (err error) {
	if err := l.plugServer(serverLink); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, l.unplugServer(serverLink)) }()
	if n != (line{}) {
		stop, failed := l.startLine(n)
		if failed != nil {
			return failed
		}
		defer func() { err = errors.Join(err, stop()) }()
	}
	if p.blockUDP {
		rule := fmt.Sprintf(
			"table ip block { chain output { type filter hook output priority 0; udp dport %d drop; }; }\n",
			gatewayPort)
		if _, err := l.in(clientNS, rule, "nft", "-f", "-"); err != nil {
			return err
		}
		defer func() { err = errors.Join(err, l.ip("netns exec "+clientNS+" nft delete table ip block")) }()
	}
	defer l.stopAll()
	g, client, err := l.startPath(c, p)
	if err != nil {
		return fmt.Errorf("%s: %w", p.name, err)
	}
	return measure(g, client)
}

func (l *lab) startPath(c candidate, p path) (g *gateway, client *process, err error) {
	data := filepath.Join(l.dir, c.name+"-"+p.name)
	devices := l.devicesOf(1)
	if err := os.MkdirAll(data, 0o700); err != nil {
		return nil, nil, err
	}
	program := filepath.Join(l.dir, c.program)
	g = &gateway{inner: netip.MustParseAddr(iperfAddr)}
	g.process, err = l.start(gatewayNS, -1, nil, program, "up", "--data", data, "--name", gatewayNS,
		"--public", outerOf(0).String(), "--tcp", fmt.Sprint(":", gatewayPort), "--dataplane", p.dataplane)
	if err == nil {
		err = l.ready(g.process)
	}
	if err != nil {
		return nil, nil, err
	}
	// with DNS, the client would change the machine's resolver
	files, err := l.enrol(data, devices, func(int) api.FileOptions {
		return api.FileOptions{
			DNS:        new("none"),
			AllowedIPs: []netip.Prefix{netip.PrefixFrom(g.inner, 32), netip.PrefixFrom(clusterInner, 32)},
		}
	})
	if err != nil {
		return nil, nil, err
	}
	g.public = parseKey(files[0].PublicKey)
	g.address = addressOf(files[0])
	if !p.ownClient {
		return g, nil, l.connect(g, devices[0])
	}
	if len(p.flags) > 0 {
		g.inner = netip.MustParseAddr("127.0.0.1")
	}
	client, err = l.startClient(program, p,
		strings.Replace(files[0].Text, api.KeyPlaceholder, text(devices[0].private), 1))
	return g, client, err
}

// startClient starts gatemesh connect with a device's file, and waits until it is connected by the path's transport.
func (l *lab) startClient(program string, p path, file string) (*process, error) {
	state, err := os.MkdirTemp(l.dir, "client")
	if err == nil {
		err = os.WriteFile(state+".conf", []byte(file), 0o600)
	}
	if err != nil {
		return nil, err
	}
	args := append([]string{program, "connect", "--state", state}, p.flags...)
	client, err := l.start(clientNS, -1, []string{"GATEMESH_CONNECT_TPM=none"}, append(args, state+".conf")...)
	if err != nil {
		return nil, err
	}
	return client, l.until(client, "the client is connected", func() bool {
		status, err := l.in(clientNS, "", program, "connect", "status", "--state", state)
		return err == nil && strings.Contains(status, "websocket") == p.blockUDP
	})
}

// userspace measures what TCP costs a gateway without privileges, and the rate of one stream over a long path.
func (l *lab) userspace(c candidate, o options, add func(string, float64)) error {
	return errors.Join(
		l.onPath(c, userspacePath, line{}, func(g *gateway, _ *process) error {
			return l.bothWays(g, "userspace", o.seconds, add)
		}),
		l.onPath(c, userspacePath, line{millis: 20}, func(g *gateway, _ *process) error {
			return errors.Join(l.bothWays(g, "userspace 20 ms", o.seconds, add),
				rest(g, "rss, userspace after load, MB", 0, add))
		}))
}

// client measures what TCP costs our own client on a path without delay, and the client's peak memory.
func (l *lab) client(c candidate, p path, o options, add func(string, float64)) error {
	return l.onPath(c, p, line{}, func(g *gateway, client *process) error {
		if err := l.bothWays(&gateway{process: client, inner: g.inner}, "client "+p.name, o.seconds, add); err != nil {
			return err
		}
		peak, err := client.memory("VmHWM")
		add("client "+p.name+" peak rss, MB", peak/1e6)
		return err
	})
}
