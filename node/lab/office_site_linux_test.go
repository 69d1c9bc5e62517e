//go:build lab

package lab_test

import (
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"gatemesh/node/lab/labtest"
)

// kernelHelpers gives a host the kernel's connection tracking helpers for FTP and TFTP.
const kernelHelpers = `table inet helpers {
	ct helper ftp { type "ftp" protocol tcp; }
	ct helper tftp { type "tftp" protocol udp; }
	chain in { type filter hook prerouting priority 0; tcp dport 21 ct helper set "ftp"; udp dport 69 ct helper set "tftp"; }
}`

// Ports of the office's servers.
const (
	ftpPort  = 21
	tftpPort = 69
	nfsPort  = 2049
)

// fileServers start the servers in the directory $0. All checks of a client's address and port are switched on.
var fileServers = map[uint16]string{
	ftpPort: `mkdir /run/empty; printf '%s\n' listen_ipv6=YES anonymous_enable=YES no_anon_password=YES ftp_username=daemon \
		connect_from_port_20=YES "anon_root=$0/files" secure_chroot_dir=/run/empty seccomp_sandbox=NO >/run/vsftpd.conf
		vsftpd /run/vsftpd.conf & wait $!`, // vsftpd cannot be process 1
	tftpPort: `exec in.tftpd --foreground --secure "$0/files"`,
	nfsPort: `mkdir recovery; cat >nfs.conf <<-END
		NFS_CORE_PARAM { Protocols = 4; Enable_NLM = false; Enable_RQUOTA = false; Enable_UDP = false; }
		NFSV4 { Graceless = true; RecoveryRoot = "$0/recovery"; }
		EXPORT { Export_Id = 1; Path = /home; Pseudo = /home; Access_Type = RO; SecType = sys; PrivilegedPort = true;
			FSAL { Name = MEM; } }
		END
		exec ganesha.nfsd -F -f "$0/nfs.conf" -L STDOUT -p /run/nfs.pid`,
}

// servedFile is the content of the file "file" at the FTP and TFTP servers. TFTP needs several blocks for it.
var servedFile = strings.Repeat("0123456789", 500)

// An officeSite is an office with two servers and four desks, and a VPN with two devices and a branch.
// All lists of addresses have an IPv4 address, and then an IPv6 address.
type officeSite struct {
	*serverSite
	vpn     officeVPN
	desks   []officeHost // each routes to the devices by another next hop: gw1, gw2, gw3, and the virtual address
	remotes []officeHost // the devices, and a host behind the branch
	routes  []officeRoute
	calls   sync.WaitGroup // senders of keepalives
}

type officeHost struct {
	*labtest.Node
	addrs   []netip.Addr
	streams *labtest.ConnectionServer // nil at a desk
}

// An officeRoute is a host of the office that has routes to the devices.
type officeRoute struct {
	host *labtest.Node
	via  []netip.Addr
}

// An officeVPN is one plain server, or a cluster.
type officeVPN interface {
	// addDevice returns the configuration of a new device, with these networks behind it.
	addDevice(name string, networks []netip.Prefix) labtest.Config
	// rebalance moves devices to other gateways, if there are any.
	rebalance()
	// update restarts each gateway in turn.
	update()
}

// nextHops returns the addresses of the n-th gateway on the office's LAN.
func nextHops(n int) []netip.Addr {
	return []netip.Addr{netip.MustParseAddr(fmt.Sprint("10.99.0.", n)), netip.MustParseAddr(fmt.Sprint("fd99::", n))}
}

func virtualHops() []netip.Addr { return []netip.Addr{natAddresses[0].Addr(), natAddresses[1].Addr()} }

func newOfficeSite(t *testing.T, start func(*officeSite) officeVPN) *officeSite {
	o := &officeSite{serverSite: newServerLAN(t)}
	t.Cleanup(o.calls.Wait)
	o.startServers()
	for i, via := range [][]netip.Addr{nextHops(1), nextHops(2), nextHops(3), virtualHops()} {
		desk := o.lab.Node(fmt.Sprint("desk", i+1), 0, 0)
		o.desks = append(o.desks, officeHost{Node: desk, addrs: o.lan.Plug(desk, 111+i)})
		o.routes = append(o.routes, officeRoute{desk, via})
	}
	o.vpn = start(o)
	o.addRemote(o.connect("laptop", nil))
	o.addRemote(o.connect("till", nil))
	o.addBranch()
	o.waitDevices()
	return o
}

// startServers starts the file servers on the first server, FTP on the second, and a responder on both.
func (o *officeSite) startServers() {
	dir, err := os.MkdirTemp("", "office") // unlike t.TempDir, the servers' users can reach it
	o.must(err)
	o.t.Cleanup(func() { o.must(os.RemoveAll(dir)) })
	o.must(os.Chmod(dir, 0o755))
	o.must(os.Mkdir(filepath.Join(dir, "files"), 0o755))
	o.must(os.WriteFile(filepath.Join(dir, "files", "file"), []byte(servedFile), 0o644))
	for i, ports := range [][]uint16{{ftpPort, tftpPort, nfsPort}, {ftpPort}} {
		host := o.servers[i]
		for _, port := range ports {
			host.Start(fmt.Sprint("server-", port), nil, contained(dir, fileServers[port])...)
			o.lab.Eventually(recoverLimit, fmt.Sprint(host.Name, " listens at port ", port), func() bool {
				o.lab.Observe(100 * time.Millisecond)
				return host.Run("ss", "-Hlntu", fmt.Sprint("sport = ", port)) != ""
			})
		}
		startResponder(host.Node, host.addrs)
	}
}

// connect connects a stock client behind a router, and returns its machine and its addresses in the tunnel.
func (o *officeSite) connect(name string, networks []netip.Prefix) (machine *labtest.Node, addrs []netip.Addr) {
	conf := o.vpn.addDevice(name, networks)
	home := o.lab.Home(name, labtest.PortKept)
	home.Stock(labtest.Module, conf).Up()
	for _, p := range conf.Addresses {
		addrs = append(addrs, p.Addr())
	}
	return home.Node, addrs
}

func (o *officeSite) addBranch() {
	networks := prefixList("10.20.0.0/24 fd20::/64")
	router, _ := o.connect("branch", networks)
	o.must(router.Sysctl("net/ipv4/ip_forward", "1"))
	o.must(router.Sysctl("net/ipv6/conf/all/forwarding", "1"))
	lan := o.lab.Segment("shop", networks...)
	host := o.lab.Node("behind-branch", 0, 0)
	addrs := lan.Plug(host, 2)
	for _, via := range lan.Plug(router, 1) {
		host.Run("ip", "route", "add", "default", "via", via.String())
	}
	o.addRemote(host, addrs)
}

// addRemote lets a machine accept connections, and gives the office its routes to that machine.
func (o *officeSite) addRemote(machine *labtest.Node, addrs []netip.Addr) {
	startResponder(machine, addrs)
	o.remotes = append(o.remotes, officeHost{machine, addrs, machine.ServeConnections()})
	for _, route := range o.routes {
		for family, a := range addrs {
			route.host.Run("ip", "route", "add", a.String(), "via", route.via[family].String())
		}
	}
}

// waitDevices waits until each remote machine has an answer from the first server, by both IP versions.
func (o *officeSite) waitDevices() {
	for _, p := range toServer(0)(o) {
		o.lab.Eventually(recoverLimit, fmt.Sprint(p.from.Name, " reaches ", p.to), func() bool {
			_, err := p.from.PingOnce(p.to, time.Second)
			return err == nil
		})
	}
}

// plainServer is the control: wireguard-go on a host that masquerades. The host has the addresses of all next hops.
type plainServer struct {
	lab     *labtest.Lab
	host    *labtest.Node
	key     string // public
	running *labtest.Stocked
}

func startPlainServer(o *officeSite) officeVPN {
	s := &plainServer{lab: o.lab, host: o.lab.Node("wg", labtest.Internet, 1)}
	o.lan.Plug(s.host, 1)
	for i, a := range slices.Concat(nextHops(2), nextHops(3), virtualHops()) {
		address := netip.PrefixFrom(a, serverPrefixes[i%2].Bits()).String()
		s.host.Run("ip", "address", "add", address, "dev", "servers", "preferred_lft", "0") // not a source address
	}
	o.must(s.host.Sysctl("net/ipv4/ip_forward", "1"))
	o.must(s.host.Sysctl("net/ipv6/conf/all/forwarding", "1"))
	s.host.Run("ip", "-6", "route", "add", "default", "via", "fe80::1", "dev", "eth0")
	s.host.Run("nft", kernelHelpers)
	s.host.Run("nft", "table inet wg { chain out { type nat hook postrouting priority 100; oifname servers masquerade; }; }")
	conf := labtest.Config{ListenPort: labtest.WireGuardPort, Addresses: prefixList("100.64.0.1/24 fd64::1/64")}
	conf.PrivateKey, s.key = labtest.NewKey()
	s.start(conf)
	return s
}

func (s *plainServer) start(conf labtest.Config) {
	s.running = s.host.Stock(labtest.Module, conf)
	s.running.Up()
}

func (s *plainServer) addDevice(_ string, networks []netip.Prefix) labtest.Config {
	conf := s.running.Config
	private, public := labtest.NewKey()
	addresses := prefixList(fmt.Sprintf("100.64.0.%[1]d/32 fd64::%[1]d/128", 2+len(conf.Peers)))
	peer := labtest.Peer{PublicKey: public, AllowedIPs: slices.Concat(addresses, networks)}
	conf.Peers = append(conf.Peers, peer)
	s.running.Configure(conf)
	endpoint := netip.AddrPortFrom(s.host.Addr, labtest.WireGuardPort).String()
	return labtest.Config{PrivateKey: private, Addresses: addresses, Peers: []labtest.Peer{
		{PublicKey: s.key, Endpoint: endpoint, AllowedIPs: serverPrefixes, Keepalive: 25},
	}}
}

func (s *plainServer) rebalance() {}

func (s *plainServer) update() {
	s.running.Process.Kill()
	s.start(s.running.Config)
}

// officeCluster is three gateways with a virtual address on the office's LAN.
type officeCluster struct {
	*serverSite
	first *labtest.Gateway // serves all devices until the rebalancing
}

// startOfficeCluster starts a cluster whose rules admit the desks to devices, and the second server for active FTP.
// The devices will be at a gateway that does not hold the virtual address. So one desk routes by the serving gateway,
// one by the holder, and one by neither.
func startOfficeCluster(o *officeSite) *officeCluster {
	c := &officeCluster{serverSite: o.serverSite}
	for range 3 {
		g := c.addGateway("--capacity", "1000",
			"--virtual-address", natAddresses[0].String(), "--virtual-address", natAddresses[1].String())
		g.Run("nft", kernelHelpers)
	}
	waitOneCluster(c.lab, c.gws)
	c.first = c.others(c.holder())[0]
	for _, tag := range []string{"staff", "laptop"} {
		c.gws[0].CLI("gateway", "policy", "prefer", c.first.Name, "--tag", tag, "--force")
	}
	for _, desk := range o.desks {
		for _, a := range desk.addrs {
			c.gws[0].CLI("rule", "allow", "--from", a.String(), "--to", "devices")
		}
	}
	for _, a := range o.servers[1].addrs {
		c.gws[0].CLI("rule", "allow", "--from", a.String(), "--to", "devices:tcp/1024-65535")
	}
	return c
}

// declare makes the office's LAN a network, with further flags for `network add`.
func (c *officeCluster) declare(flags ...string) *officeCluster {
	c.gws[0].CLI(append([]string{"network", "add", "servers", serverNetworks, "--via", "gw1,gw2,gw3"}, flags...)...)
	return c
}

func (c *officeCluster) addDevice(name string, networks []netip.Prefix) labtest.Config {
	flags := []string{"--tag", name}
	if networks != nil {
		flags = append(flags, "--networks", networks[0].String()+","+networks[1].String())
	}
	conf, err := labtest.ParseConfig(c.deviceFileToward(c.first, name, flags...))
	c.must(err)
	return conf
}

// rebalance reduces the share of the devices' gateway to one device. That is the laptop, which prefers the gateway.
func (c *officeCluster) rebalance() {
	c.lab.Must(slices.Equal(c.servingGateways(c.first), []string{c.first.Name}), "%s serves all devices", c.first.Name)
	c.first.CLI("gateway", "set", c.first.Name, "--capacity", "10")
	c.first.CLI("gateway", "policy", "remove", "--tag", "staff")
	c.lab.Eventually(2*recoverLimit, "the till and the branch move", func() bool {
		c.lab.Observe(500 * time.Millisecond)
		serving := servingNames(c.first)
		moved := func(device string) bool { return serving[device] != "" && serving[device] != c.first.Name }
		return moved("till") && moved("branch")
	})
	c.t.Logf("rebalanced from %s: %v", c.first.Name, servingNames(c.first))
}

// update restarts the till's gateway last, so that at least this device ends at another gateway.
func (c *officeCluster) update() {
	before := servingNames(c.first)
	last := c.gws[slices.IndexFunc(c.gws, func(g *labtest.Gateway) bool { return g.Name == before["till"] })]
	for _, g := range append(c.others(last), last) {
		g.Stop()
		for _, p := range natAddresses { // so the virtual addresses move at least once
			soleHolder(c.lab, c.others(g), p)
		}
		c.start(g)
		c.settle()
	}
	c.t.Logf("updated: %v, before: %v", servingNames(c.first), before)
}
