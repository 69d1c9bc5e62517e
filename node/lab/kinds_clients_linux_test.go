//go:build lab

package lab_test

import (
	"cmp"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"gatemesh/node/lab/labtest"
)

// Programs besides the builds of wireguard-go.
const (
	realWGQuick labtest.Stock = "wg-quick"
	realXray    labtest.Stock = "xray"
)

// behaviour is how the lab runs a kind of client. It is written from the clients' sources and manuals, not from package clientkind.
type behaviour struct {
	read    fileReader
	program labtest.Stock // "": labtest.Module

	syncs      bool // a reload keeps the sessions, as `wg syncconf` does; otherwise a reload restarts the tunnel
	pinsAgain  bool // like the iOS app, at each change of network
	onlyListed bool // datagrams to an address that the file does not name are lost, in the client's own tunnel or in its firewall
	mayBeNamed bool // without a virtual address, the assessment may name the device as at risk
	// the assessment may also name the device with a virtual address, once a backup gateway has served it
	unverified bool
}

var behaviours = map[string]behaviour{
	"android":        {read: readAsIs, program: labtest.Phone},
	"ios":            {read: readAsIs, program: labtest.Phone, pinsAgain: true, mayBeNamed: true},
	"phone":          {read: readAsIs, program: labtest.Phone, pinsAgain: true, mayBeNamed: true},
	"windows":        {read: readAsIs},
	"macos":          {read: readAsIs},
	"wg-quick":       {read: readAsIs, program: realWGQuick, syncs: true},
	"networkmanager": {read: readNetworkManager},
	"netplan":        {read: readNetplan},
	"networkd":       {read: readNetworkd},
	"openwrt":        {read: uciSyntax.read, onlyListed: true},
	"mikrotik":       {read: routerOSSyntax.read, mayBeNamed: true, unverified: true},
	"opnsense":       {read: opnsenseSyntax.read, syncs: true},
	"wireproxy":      {read: readWireproxy},
	"gluetun":        {read: readGluetun, onlyListed: true, mayBeNamed: true},
	"xray":           {read: readAsIs, program: realXray, mayBeNamed: true},
	"other":          {read: readAsIs, syncs: true},
}

// kindClient is a client of some kind in its home. It sends to an echo behind the gateways five times a second.
type kindClient struct {
	behaviour
	t          *testing.T
	lab        *labtest.Lab
	name, kind string
	home       *labtest.Home
	echo       netip.AddrPort

	conf    labtest.Config
	file    string           // the path of the file, for wg-quick
	stock   *labtest.Stocked // nil for wg-quick and Xray
	process *labtest.Process // of wg-quick or Xray
	pinger  *labtest.Pinger
	since   time.Time // the start of the outage that is being measured
}

func newKindClient(t *testing.T, lab *labtest.Lab, name, kind string, router labtest.Router, echo netip.AddrPort) *kindClient {
	b, ok := behaviours[kind]
	if !ok {
		t.Fatalf("the kind %s has no row in this lab", kind)
	}
	c := &kindClient{behaviour: b, t: t, lab: lab, name: name, kind: kind, home: lab.Home(name, router), echo: echo}
	if b.program != realWGQuick && b.program != realXray {
		c.stock = c.home.Stock(cmp.Or(b.program, labtest.Module), labtest.Config{})
	}
	return c
}

// wgQuickFiles counts the files of wg-quick, whose names become those of interfaces, and so must be unique on the machine.
var wgQuickFiles atomic.Int64

// load reads a file, for the next start.
func (c *kindClient) load(file string) {
	conf, err := labtest.ParseConfig(c.read(c.t, c.home.Node, file))
	if err != nil {
		c.t.Fatalf("parse the file of %s: %v", c.name, err)
	}
	c.conf = conf
	if c.program == realWGQuick {
		name := fmt.Sprintf("gm-%s-q%d.conf", strconv.FormatInt(int64(os.Getpid()), 36), wgQuickFiles.Add(1))
		c.file = filepath.Join(writeTemp(c.t, name, file), name)
	}
	if c.onlyListed {
		var hosts []string
		for _, p := range conf.Peers {
			hosts = append(hosts, netip.MustParseAddrPort(p.Endpoint).Addr().String())
		}
		c.home.Run("sh", "-ec", nftRule("output", "oifname eth0 meta l4proto udp ip daddr != { "+strings.Join(hosts, ", ")+" } drop"))
	}
}

// wgQuickEnv returns the variables with which wg-quick runs wireguard-go, and leaves this machine's resolver alone.
func wgQuickEnv(t *testing.T) []string {
	t.Helper()
	program, err := labtest.Module.Path()
	if err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	if err := os.WriteFile(filepath.Join(dir, "resolvconf"), []byte("#!/bin/sh\n[ \"$1\" != -a ] || cat >/dev/null\n"), 0o755); err != nil {
		t.Fatal(err)
	}
	return []string{"WG_QUICK_USERSPACE_IMPLEMENTATION=" + program, "PATH=" + dir + ":" + os.Getenv("PATH")}
}

func (c *kindClient) start() {
	to := c.echo
	switch c.program {
	case realWGQuick: // the process namespace ends the daemon with the test
		c.process = c.home.Start(filepath.Base(c.file), wgQuickEnv(c.t), "unshare", "--pid", "--fork", "--kill-child", "sh", "-ec",
			`wg-quick up "$0"; echo running; exec sleep infinity`, c.file)
		c.lab.Eventually(recoverLimit, c.name+": wg-quick is done", func() bool { return strings.HasSuffix(c.process.Log(), "running\n") })
	case realXray:
		to, c.process = c.home.Xray(c.conf, c.echo)
	default:
		c.stock.Config = c.conf
		c.stock.Up()
	}
	c.since = time.Now()
	if c.pinger == nil {
		c.pinger = c.home.PingUDPAnew(to, 4*pingEvery)
	}
}

func (c *kindClient) stop() {
	if c.program == realWGQuick {
		c.home.Run(slices.Concat([]string{"env"}, wgQuickEnv(c.t), []string{"wg-quick", "down", c.file})...)
	}
	if c.stock == nil {
		c.process.Kill()
	} else {
		c.stock.Configure(labtest.Config{PrivateKey: c.conf.PrivateKey})
	}
}

// reload loads the same file again.
func (c *kindClient) reload() {
	c.since = time.Now()
	switch {
	case !c.syncs:
		c.stop()
		c.start()
	case c.program == realWGQuick:
		c.home.Run("bash", "-ec", `wg syncconf "$(basename "$0" .conf)" <(wg-quick strip "$0")`, c.file)
	default:
		c.home.Run("bash", "-ec", `wg syncconf "$0" <(echo "$1")`, c.stock.Interface, c.conf.Setconf())
	}
}

// changeNetwork gives the home another public address.
func (c *kindClient) changeNetwork() {
	const step = 100 // beyond the addresses of all homes
	c.since = time.Now()
	address := c.home.Outside.Addr.As4()
	address[3] += step
	c.home.Outside.Readdress(netip.PrefixFrom(netip.AddrFrom4(address), 24))
	c.home.RestartRouter()
	if !c.pinsAgain {
		return
	}
	for _, p := range c.conf.Peers {
		if p.Endpoint != "" {
			c.home.Run("wg", "set", c.stock.Interface, "peer", p.PublicKey, "endpoint", p.Endpoint)
		}
	}
	c.stock.Process.Signal(syscall.SIGUSR1)
}

// outage returns the longest time without a reply since c.since.
func (c *kindClient) outage() (longest time.Duration) {
	last := c.since
	for _, r := range c.pinger.Log().Replies {
		if r.At.After(last) {
			longest = max(longest, r.At.Sub(last))
			last = r.At
		}
	}
	return longest
}

// opensConnection reports whether a new TCP connection works. The lab's Xray carries only UDP.
func (c *kindClient) opensConnection() bool {
	if c.program == realXray {
		return true
	}
	_, err := c.home.Ask(c.echo, 10*time.Second)
	return err == nil
}
