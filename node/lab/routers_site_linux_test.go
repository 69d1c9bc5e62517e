//go:build lab

package lab_test

import (
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"gatemesh/node/lab/labtest"
)

// A pairKind is a set-up of docs/branches.md#give-a-branch-a-second-router.
type pairKind struct {
	name      string
	vrrp      bool // false: the routers masquerade
	mapped    bool
	ownClient bool // false: stock WireGuard
}

var pairKinds = []pairKind{
	{name: "VRRP", vrrp: true},
	{name: "VRRP, mapped", vrrp: true, mapped: true},
	{name: "masquerade"},
	{name: "masquerade, our client", ownClient: true},
}

// A routerPair is a branch with two routers, each behind a NAT, and a host in their LAN.
type routerPair struct {
	t   *testing.T
	lab *labtest.Lab
	pairKind
	name          string // of the primary, and of the routers' interface to the LAN
	lan, prefix   netip.Prefix
	host          *labtest.ConnectionServer
	hostAddress   netip.Addr // in prefix
	routers       [2]*labtest.Home
	files         [2]string
	keepalived    [2]*labtest.Process
	keepalivedDir string
}

// newRouterPair builds branch number n, and adds its routers at the two gateways, which may be the same.
func newRouterPair(t *testing.T, lab *labtest.Lab, n int, kind pairKind, at [2]*labtest.Gateway) *routerPair {
	p := &routerPair{
		t:             t,
		lab:           lab,
		pairKind:      kind,
		name:          fmt.Sprint("br", n),
		prefix:        netip.MustParsePrefix(fmt.Sprintf("10.%d.0.0/16", 100+n)),
		hostAddress:   netip.MustParseAddr(fmt.Sprintf("10.%d.0.10", 100+n)),
		keepalivedDir: t.TempDir(),
	}
	p.lan = p.prefix
	networks := p.prefix.String()
	if kind.mapped {
		p.lan = netip.MustParsePrefix("10.20.0.0/16")
		networks += "=" + p.lan.String()
	}
	segment := lab.Segment(p.name, p.lan)
	for i, name := range p.names() {
		p.routers[i] = lab.Home(name, labtest.PortKept)
		segment.Plug(p.routers[i].Node, 2+i)
	}
	host := lab.Node(p.name+"-host", 0, 0)
	segment.Plug(host, 10)
	probe := p.hostAddress
	if kind.vrrp {
		host.Run("ip", "route", "replace", "default", "via", p.virtual().String())
		probe = p.prefix.Addr().Next() // the virtual address
	}
	p.host = host.ServeConnections()
	p.files[0] = at[0].CLI("device", "add", p.name, "--networks", networks)
	at[0].CLI("cluster", "sync")
	p.files[1] = at[1].CLI("device", "add", p.names()[1],
		"--standby-for", p.name, "--probe", probe.String())
	return p
}

func (p *routerPair) names() [2]string { return [2]string{p.name, p.name + "b"} }

// virtual returns the address that VRRP moves.
func (p *routerPair) virtual() netip.Addr { return p.lan.Addr().Next() }

// start sets up the primary (0) or the standby (1) as the page says, and starts its tunnel.
func (p *routerPair) start(i int, program string) {
	router := p.routers[i]
	if p.ownClient {
		etc := p.t.TempDir()
		file := filepath.Join(etc, "router.conf")
		p.write(file, p.files[i])
		router.Start("connect", nil, "unshare", "--mount", "sh", "-ec", privateEtc, etc,
			program, "connect", "--state", filepath.Join(etc, "state"), file)
	} else {
		conf, err := labtest.ParseConfig(p.files[i])
		if err != nil {
			p.t.Fatal(err)
		}
		router.Stock(labtest.Module, conf).Up()
	}
	if !p.vrrp {
		router.Run("sh", "-ec", p.example("sh"))
		return
	}
	router.Run("sysctl", "-w", "net.ipv4.ip_forward=1")
	conf := p.example("keepalived")
	if i == 1 {
		conf = regexp.MustCompile(`(?m)^.*# primary only\n`).ReplaceAllString(conf, "")
	}
	p.write(p.keepalivedFile(i), conf)
	daemon := router.Start("keepalived", nil, "unshare", "--mount", "--pid", "--kill-child", "sh", "-ec",
		`mount -t tmpfs none /run; exec keepalived --dont-fork --log-console --vrrp -f "$0"`, p.keepalivedFile(i))
	p.t.Cleanup(func() { daemon.Kill() }) // unshare ignores SIGTERM
	p.keepalived[i] = daemon
}

func (p *routerPair) keepalivedFile(i int) string {
	return filepath.Join(p.keepalivedDir, p.names()[i]+".conf")
}

func (p *routerPair) write(file, text string) {
	if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
		p.t.Fatal(err)
	}
}

// example returns the page's code block in a language, with this branch's addresses and interface.
func (p *routerPair) example(language string) string {
	block := guideExample(p.t, routersGuide, language)
	return strings.NewReplacer("10.20.0.", strings.TrimSuffix(p.lan.Addr().String(), "0"), "lan0", p.name).Replace(block)
}

// A pairFault is a fault of the primary.
type pairFault struct {
	name     string
	vrrpOnly bool
	cause    func(*routerPair)
}

var pairFaults = []pairFault{
	{name: "power", cause: func(p *routerPair) {
		p.cutLAN()
		p.cutUplink()
	}},
	{name: "LAN", cause: (*routerPair).cutLAN},
	{name: "uplink", cause: (*routerPair).cutUplink},
	{name: "priority", vrrpOnly: true, cause: (*routerPair).lowerPriority},
}

func (p *routerPair) cutLAN() { p.routers[0].SetCarrier(labtest.LAN, false) }

// cutUplink cuts the line beyond the primary's NAT, so the primary keeps its link.
func (p *routerPair) cutUplink() { p.routers[0].Outside.SetCarrier(labtest.Internet, false) }

func (p *routerPair) lowerPriority() {
	p.write(p.keepalivedFile(0), strings.Replace(p.example("keepalived"), "priority 150", "priority 50", 1))
	// SIGHUP would end unshare, so only its child gets the signal.
	p.routers[0].Run("pkill", "-HUP", "--parent", fmt.Sprint(p.keepalived[0].PID()))
}
