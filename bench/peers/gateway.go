package main

import (
	"encoding/base64"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
	"gatemesh/vpn/vpntest"
)

// candidate is a kind of gateway.
type candidate struct {
	name    string
	program string   // in the lab's directory; "" for OpenVPN and the kernel
	flags   []string // of gatemesh up
}

// plain reports whether the candidate is a WireGuard server that configures nothing on its host.
func (c candidate) plain() bool {
	return c.name == "wireguard-go" || c.name == "fork" || c.name == kernelName
}

// onlyForwards reports whether the candidate is measured only in the parts "fleet" and "bulk". The other parts need a
// server on the gateway's own host, or do not depend on the data path.
func (c candidate) onlyForwards() bool { return c.name == userspaceName || c.name == trunkName }

// start starts a gateway with these devices, on one core if core is not negative. The kernel uses all cores.
func (c candidate) start(l *lab, core int, devices []device) (*gateway, error) {
	switch {
	case c.name == "openvpn":
		return l.startOpenVPN(core)
	case c.name == kernelName:
		return l.startKernel(devices)
	case c.name == trunkName:
		return l.startTrunk(c, core, devices)
	case c.plain():
		return l.startPlain(c.program, core, devices)
	}
	return l.startGatemesh(c, core, devices)
}

// gateway is a running gateway.
type gateway struct {
	process *process       // nil for the kernel
	exit    *process       // nil without a trunk
	workers *kernelWorkers // nil except for the kernel
	threads []int          // of its cards

	public  [32]byte
	inner   netip.Addr // its own, in the tunnel
	address netip.Addr // of the first device, in the tunnel

	addresses []netip.Addr // of all devices, in the tunnel; nil for OpenVPN
}

func (g *gateway) processes() []*process {
	return slices.DeleteFunc([]*process{g.process, g.exit}, func(p *process) bool { return p == nil })
}

// cpu returns the CPU time that the gateway and its cards have used so far.
func (g *gateway) cpu() (sum time.Duration, err error) {
	ids := slices.Clone(g.threads)
	for _, p := range g.processes() {
		ids = append(ids, p.cmd.Process.Pid)
	}
	for _, id := range ids {
		used, err := cpuClock(id)
		if err != nil {
			return 0, err
		}
		sum += used
	}
	if g.workers == nil {
		return sum, nil
	}
	used, err := g.workers.cpu()
	return sum + used, err
}

// metersPackets reports whether cpu covers the gateway's work on packets. Without cards, the kernel's WireGuard does a
// part of that work in the programs that send to it.
func (g *gateway) metersPackets() bool { return g.process != nil || len(g.threads) > 0 }

// text is the gateway's output so far.
func (g *gateway) text() (all string) {
	for _, p := range g.processes() {
		all += p.text()
	}
	return all
}

// device is a device that a gateway knows.
type device struct{ private, public [32]byte }

// userspaceName is the gateway with the userspace data plane.
const userspaceName = "userspace"

var candidates = map[string]candidate{
	"gatemesh":     {name: "gatemesh", program: "gatemesh"},
	"offload":      {name: "offload", program: "gatemesh", flags: []string{"--flow-offload"}},
	userspaceName:  {name: userspaceName, program: "gatemesh"},
	trunkName:      {name: trunkName, program: "gatemesh"},
	"last":         {name: "last", program: "last"},
	"wireguard-go": {name: "wireguard-go", program: "wireguard-go"},
	"fork":         {name: "fork", program: "fork"},
	kernelName:     {name: kernelName},
	"openvpn":      {name: "openvpn"},
}

// names lists them in the order of the table.
func names() []string {
	return []string{
		"gatemesh", "offload", userspaceName, trunkName, "last", "wireguard-go", "fork", kernelName, "openvpn",
	}
}

func text(key [32]byte) string { return base64.StdEncoding.EncodeToString(key[:]) }

// innerOf returns the tunnel address of device i at a plain WireGuard gateway. innerOf(-1) is the gateway's own
// address.
func innerOf(i int) netip.Addr {
	i += 2
	return netip.AddrFrom4([4]byte{10, 97, byte(i >> 8), byte(i)})
}

// startPlain starts wireguard-go or its Tailscale fork.
func (l *lab) startPlain(program string, core int, devices []device) (*gateway, error) {
	p, err := l.wireguard(gatewayNS, gatewayTUN, program, core)
	if err != nil {
		return nil, err
	}
	g, err := l.configurePlain(devices)
	if err != nil {
		return nil, err
	}
	g.process = p
	return g, nil
}

// configurePlain configures the gateway's interface with wg(8). It also sets each device's endpoint, because the fork
// does not learn endpoints from packets.
func (l *lab) configurePlain(devices []device) (*gateway, error) {
	private, public := vpntest.NewKey()
	var conf strings.Builder
	fmt.Fprintf(&conf, "[Interface]\nPrivateKey = %s\nListenPort = %d\n", text(private), gatewayPort)
	for i, d := range devices {
		fmt.Fprintf(&conf, "[Peer]\nPublicKey = %s\nAllowedIPs = %s/32\nEndpoint = %s:%d\n",
			text(d.public), innerOf(i), clientOuter, clientPort+i)
	}
	if err := l.setUp(gatewayNS, gatewayTUN, conf.String(), netip.PrefixFrom(innerOf(-1), 16)); err != nil {
		return nil, err
	}
	g := &gateway{public: public, inner: innerOf(-1), address: innerOf(0)}
	for i := range devices {
		g.addresses = append(g.addresses, innerOf(i))
	}
	return g, nil
}

// wireguard starts a wireguard-go program.
func (l *lab) wireguard(ns, tun, program string, core int) (*process, error) {
	socket := filepath.Join(wireguardPath, tun+".sock")
	_ = os.Remove(socket) // left by a killed process
	p, err := l.start(ns, core, []string{"LOG_LEVEL=error", "WG_PROCESS_FOREGROUND=1"}, filepath.Join(l.dir, program),
		"-f", tun)
	if err != nil {
		return nil, err
	}
	return p, l.until(p, "the control socket of "+program, func() bool { return listens(socket) })
}

// setUp configures a WireGuard interface and sets its address.
func (l *lab) setUp(ns, tun, conf string, addr netip.Prefix) error {
	if _, err := l.in(ns, conf, "wg", "setconf", tun, "/dev/stdin"); err != nil {
		return err
	}
	for _, args := range []string{"addr add " + addr.String() + " dev " + tun, "link set " + tun + " mtu 1420 up"} {
		if _, err := l.in(ns, "", append([]string{"ip"}, strings.Fields(args)...)...); err != nil {
			return err
		}
	}
	return nil
}

// connect starts the stock client of the first device.
func (l *lab) connect(g *gateway, d device) error {
	if _, err := l.wireguard(clientNS, clientTUN, "wireguard-go", -1); err != nil {
		return fmt.Errorf("client: %w", err)
	}
	conf := fmt.Sprintf(
		"[Interface]\nPrivateKey = %s\nListenPort = %d\n[Peer]\nPublicKey = %s\nEndpoint = %s\nAllowedIPs = %s/32\n",
		text(d.private), clientPort, text(g.public), outerOf(0), g.inner)
	if err := l.setUp(clientNS, clientTUN, conf, netip.PrefixFrom(g.address, 32)); err != nil {
		return err
	}
	_, err := l.in(clientNS, "", "ip", "route", "add", g.inner.String(), "dev", clientTUN)
	return err
}

// startGatemesh starts one gateway and enrols the devices. There is one data directory per candidate and number of
// devices, so a later call with the same candidate and number finds the devices already enrolled.
func (l *lab) startGatemesh(c candidate, core int, devices []device) (*gateway, error) {
	data := l.dataOf(c, devices)
	p, err := l.up(c, 0, core, data, nil)
	if err == nil {
		err = l.ready(p)
	}
	if err != nil {
		return nil, err
	}
	files, err := l.enrol(data, devices, func(int) api.FileOptions { return api.FileOptions{} })
	if err != nil {
		return nil, err
	}
	g := &gateway{process: p, public: parseKey(files[0].PublicKey), inner: clusterInner, address: addressOf(files[0])}
	for _, file := range files {
		g.addresses = append(g.addresses, addressOf(file))
	}
	return g, nil
}

func (l *lab) dataOf(c candidate, devices []device) string {
	return filepath.Join(l.dir, fmt.Sprintf("%s-%d", c.name, len(devices)))
}

// clusterInner is the address that every gateway of gatemesh has in the tunnel.
var clusterInner = netip.MustParseAddr("100.64.0.1")

// up starts the i-th gateway of a cluster.
func (l *lab) up(c candidate, i, core int, data string, env []string) (*process, error) {
	if err := os.MkdirAll(data, 0o700); err != nil {
		return nil, err
	}
	dataplane := "tun"
	if c.name == userspaceName {
		dataplane = "userspace"
	}
	args := []string{
		filepath.Join(l.dir, c.program), "up", "--data", data, "--name", namespaces[i],
		"--public", outerOf(i).String(), "--dataplane", dataplane, "--capacity", "100000",
	}
	return l.start(namespaces[i], core, env, append(args, c.flags...)...)
}

func (l *lab) ready(p *process) error {
	return l.until(p, "gateway ready", func() bool { return strings.Contains(p.text(), "gateway ready") })
}

func clientOf(data string) *rpc.Client { return rpc.NewClient(filepath.Join(data, "gatemesh.sock")) }

// enrol adds devices as `gatemesh device add` does, and returns their configurations. Later calls for the same data
// directory add nothing and return the same configurations.
func (l *lab) enrol(data string, devices []device, file func(i int) api.FileOptions) ([]api.FileContents, error) {
	if files := l.enrolled[data]; files != nil {
		return files, nil
	}
	files := make([]api.FileContents, len(devices))
	client := clientOf(data)
	defer client.Close()
	group, ctx := errgroup.WithContext(l.ctx)
	group.SetLimit(128)
	for i, d := range devices {
		group.Go(func() (err error) {
			files[i], err = api.AddDevice.Call(ctx, client, "", api.NewDevice{
				Name:           fmt.Sprintf("d%d", i),
				PublicKey:      text(d.public),
				File:           file(i),
				NoPresharedKey: true, // as at the other servers
			})
			return err
		})
	}
	if err := group.Wait(); err != nil {
		return nil, fmt.Errorf("enrol: %w", err)
	}
	l.enrolled[data] = files
	time.Sleep(settleWrites)
	return files, nil
}

// settleWrites is the pause after adding devices, so that the gateway's remaining work on them does not affect the
// first measurement.
const settleWrites = 2 * time.Second

func addressOf(file api.FileContents) netip.Addr {
	return netip.MustParseAddr(file.Device.Addresses[0])
}

// parseKey decodes a base64 key that a gateway has returned. It ignores errors: a wrong key is noticed anyway, because
// no handshake succeeds.
func parseKey(text string) (key [32]byte) {
	b, _ := base64.StdEncoding.DecodeString(text)
	copy(key[:], b)
	return key
}
