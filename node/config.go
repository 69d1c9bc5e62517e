package node

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"net"
	"net/netip"
	"time"

	"golang.zx2c4.com/wireguard/conn"
	wgtun "golang.zx2c4.com/wireguard/tun"

	"gatemesh/cluster"
	"gatemesh/mesh"
	"gatemesh/mesh/discovery"
	"gatemesh/node/api"
	"gatemesh/node/membership"
	"gatemesh/node/network"
	"gatemesh/node/network/outbound"
	"gatemesh/node/session/vip"
	"gatemesh/vpn/tun"
)

// Defaults of a [Config].
const (
	DefaultPort      = 51820
	DefaultMesh      = mesh.DefaultListen
	DefaultAdmin     = ":7443" // of the command line; a Config without Admin has no admin port
	DefaultCapacity  = membership.DefaultCapacity
	DefaultPool      = membership.DefaultPool
	DefaultDataplane = DataplaneAuto

	DefaultForwarding = string(tun.ForwardAuto)
)

// How the packets of devices leave the gateway.
const (
	DataplaneAuto      = "auto"      // a TUN device if this user may open one, otherwise userspace
	DataplaneTUN       = "tun"       // through a TUN device and the kernel's routing
	DataplaneUserspace = "userspace" // through sockets that this process opens, without privileges
)

// Where multicast DNS is used. It is never used on an interface on which the mesh does not listen.
const (
	MDNSAuto = "auto" // on private networks
	MDNSOn   = "on"   // also on interfaces with public addresses
	MDNSOff  = "off"  // nowhere
)

// Config is what a gateway is started with. Zero fields mean what the comments say.
type Config struct {
	Data      string                 // data directory; required
	Name      string                 // of this gateway; "": the host's name, made unique
	Listen    string                 // :PORT, UDP, for devices; "": the cluster's, or else DefaultPort
	Public    string                 // host:port at which devices reach it; "": the host of MeshPublic or Mesh, or this one
	Mesh      string                 // [host]:port for other gateways, TCP and UDP; "": DefaultMesh
	Key       *membership.ClusterKey // joins a cluster on the LAN that has this key, or creates one; nil: creates one
	Join      string                 // host[:port] of members to join, separated by commas; "": looks on the LAN
	Token     *membership.JoinToken  // joins with it instead of Key and Join; nil: none
	Login     *membership.Login      // gets a token from the member at Join; nil: no login
	Capacity  int                    // devices that it serves at most; 0: DefaultCapacity
	Replace   string                 // name or ID of a lost gateway whose place a joining gateway, or RestoreInto, takes
	Standby   bool                   // takes devices only while no active gateway has room
	Site      string                 // where it stands, such as berlin; "": nowhere in particular
	Pool      netip.Prefix           // IPv4 addresses for devices of a new cluster; zero: DefaultPool
	Dataplane string                 // one of the constants above; "": DataplaneAuto
	Socket    string                 // path of the control socket; "": SocketName in Data
	Version   string                 // of this program
	Horizon   time.Duration          // for which a gateway may be away and still receive deletions; < 1 s: 30 days
	Log       *slog.Logger           // nil: no log
	Started   func(Started)          // is called once, when the cluster is known; nil: nothing
	Ready     func()                 // is called once, when the gateway serves devices; nil: nothing

	// BootstrapExpect lets the gateways at Join create the cluster, once so many of them answer and all are new; 0: never.
	BootstrapExpect int
	// Ephemeral says that Data does not last. The gateway leaves its cluster when it stops, and is no backup gateway.
	Ephemeral bool
	// Container says that the gateway runs in a container, whose own address is rarely the one for devices.
	Container bool
	// Import is a server that the cluster becomes before any device is answered, unless it has before; nil: none.
	Import *api.WireGuardServer
	// ForgetEviction starts a gateway that stopped because members said that it was evicted. If they are right, it stops again.
	ForgetEviction bool
	// AllowLocalServers lets receivers of alerts, directories, probes and resolvers have loopback and link-local addresses.
	AllowLocalServers bool
	// OpenFirewall permits rules in the host's firewall that let the packets of devices be forwarded.
	OpenFirewall bool
	// Forwarding says what the host forwards besides the packets of devices, see tun.Forwarding; "": DefaultForwarding.
	Forwarding string
	// MeshPublic is the host:port at which other gateways reach Mesh through a port forward; "": there is none.
	MeshPublic string
	// Virtual are the addresses that this gateway holds in turn with others, each with the length of its network's prefix.
	Virtual []netip.Prefix
	// VirtualHook is a program with arguments, see vip.Config.Hook; nil: none.
	VirtualHook []string
	// DNS is the [address]:port at which it answers for the cluster's public name, UDP and TCP; "": it does not.
	DNS string
	// Health is the [address]:port, TCP, at which it tells anybody how it is, without TLS; "": only the admin port does.
	Health string
	// HealthMetrics has that port serve /metrics, too.
	HealthMetrics bool

	// TCP is the [address]:port of the device port (package deviceport), or TCPOff; "": TCPAuto.
	TCP string
	// TCPPublic is the host:port at which devices reach that port, as through a reverse proxy; "": at the host of Public.
	TCPPublic string

	// Admin is the [address]:port of the web page and the API, TCP; "": there is none.
	Admin string
	// AdminOptional lets the gateway start while that port is taken.
	AdminOptional bool
	// AdminCert and AdminKey are files with the certificate of that port; "": the cluster's authority signs one.
	AdminCert, AdminKey string
	// AdminDomain is a name for which the directory at AdminACME issues one; "": none, and Let's Encrypt.
	AdminDomain, AdminACME string
	// AdminURL is where browsers find the page behind a reverse proxy, https://HOST[:PORT][/PATH]; "": there is no proxy.
	AdminURL string
	// TrustedProxies are the addresses whose X-Forwarded-For names the client at the admin port; nil: none.
	TrustedProxies []netip.Prefix
	// MDNS says where the gateway announces itself and looks for others, one of the constants above; "": MDNSAuto.
	MDNS string

	// Tests replace the machine with these. Zero fields mean the machine.
	Network mesh.Network
	LAN     discovery.LAN
	Bind    conn.Bind
	TUN     wgtun.Device
	OpenTUN func() (wgtun.Device, error)                        // opens another device when TUN has failed; nil: fails
	Control net.Listener                                        // instead of the control socket
	Probe   func(ctx context.Context, toward []netip.Addr) bool // see session.Config
	Resolve func(ctx context.Context, network, host string) ([]netip.Addr, error)
	DialDNS func(ctx context.Context, network, address string) (net.Conn, error) // to resolvers
	Link    vip.OpenFunc
	Host    string // the same for gateways that die together
	Now     func() time.Time
	Disk    func(dir string) (free, total uint64, err error) // in bytes, of the store's volume

	ProbeExit func(context.Context, netip.AddrPort) error // see network.Probe; for networks, and for the gateway's own probe

	DialAlerts func(ctx context.Context, network, address string) (net.Conn, error) // to receivers
}

// Started tells how a gateway came to its cluster.
type Started struct {
	Created  bool                  // it created the cluster just now
	Joined   bool                  // it was admitted just now
	Imported bool                  // it carried out Config.Import just now
	Key      membership.ClusterKey // the current one; zero: none is valid
	Mesh     netip.AddrPort        // address for other gateways
	Public   string                // host:port for devices
	Admin    *api.AdminPort        // nil: it is off, or its port is taken
	// PrivateEndpoint says that Public is a private address that nobody has chosen.
	PrivateEndpoint bool
	// NeedsJoin says that gateways on other hosts cannot find this one by multicast DNS.
	NeedsJoin bool
	// SetupLink makes the link for the first administrator; nil: the cluster has one, or there is no Admin.
	SetupLink func() (api.Link, error)
}

// Validate sets defaults, and returns an error for values with which no gateway can run.
func (c *Config) Validate() error {
	set := func(s *string, def string) {
		if *s == "" {
			*s = def
		}
	}
	set(&c.Mesh, DefaultMesh)
	set(&c.Dataplane, DefaultDataplane)
	if c.Horizon < time.Second {
		c.Horizon = cluster.DefaultMaxAbsence
	}
	if c.Capacity == 0 {
		c.Capacity = DefaultCapacity
	}
	if c.Log == nil {
		c.Log = slog.New(slog.DiscardHandler)
	}
	if c.Resolve == nil {
		c.Resolve = net.DefaultResolver.LookupNetIP
	}
	if c.Probe == nil {
		c.Probe = probeNetwork
	}
	if c.DialDNS == nil {
		c.DialDNS = new(net.Dialer).DialContext
	}
	if c.ProbeExit == nil {
		c.ProbeExit = network.Probe
	}
	if c.Host == "" {
		c.Host = thisHost()
	}
	if c.Now == nil {
		c.Now = time.Now
	}
	switch {
	case c.Data == "":
		return errors.New("no data directory given")
	case c.Key != nil && *c.Key == (membership.ClusterKey{}):
		return membership.ErrKey
	case c.BootstrapExpect < 0 || c.BootstrapExpect > membership.MaxJoinAddresses:
		return api.Hintf("give the number of gateways that start together",
			"--bootstrap-expect is at most %d and not negative", membership.MaxJoinAddresses)
	case c.BootstrapExpect > 0 && (c.Key == nil || c.Join == "" || c.Login != nil):
		return api.Hintf("give all gateways the same --key, and a --join that names them all", "--bootstrap-expect needs --key and --join HOST")
	}
	if err := membership.CheckCapacity(c.Capacity); err != nil {
		return err
	}
	if err := membership.CheckSite(c.Site); err != nil {
		return err
	}
	if c.Name != "" {
		if err := membership.CheckName(c.Name); err != nil {
			return err
		}
	}
	switch c.Dataplane {
	case DataplaneAuto, DataplaneTUN, DataplaneUserspace:
	default:
		return api.Hintf("use auto, tun or userspace", "there is no data plane %q", c.Dataplane)
	}
	if err := tun.Forwarding(cmp.Or(c.Forwarding, DefaultForwarding)).Validate(); err != nil {
		return api.Hintf("use auto, tunnel or all", "%w", err)
	}
	if _, err := c.listenPort(DefaultPort); err != nil {
		return err
	}
	if _, _, err := membership.SplitPort(c.Mesh); err != nil {
		return api.Hintf("use --mesh :7946 or --mesh ADDRESS:PORT", "mesh address %q: %w", c.Mesh, err)
	}
	if c.MeshPublic != "" {
		if err := membership.CheckMeshPublic(c.MeshPublic); err != nil {
			return err
		}
	}
	if c.Public != "" {
		if err := membership.CheckPublic(c.Public); err != nil {
			return err
		}
	}
	if c.Pool.IsValid() {
		if err := cluster.ValidatePool(c.Pool); err != nil {
			return api.Hintf("the default is "+DefaultPool, "pool %s: %w", c.Pool, err)
		}
	}
	return cmp.Or(c.chooseLAN(), c.validateVirtual(), c.validateAdmin(), c.validateDNS(), c.validateHealth(), c.validateTCP())
}

// chooseLAN sets LAN according to MDNS and Mesh.
func (c *Config) chooseLAN() error {
	switch c.MDNS {
	case MDNSOff:
		c.LAN = discovery.Empty{}
	case "", MDNSAuto, MDNSOn:
		if c.LAN == nil {
			host, _, _ := membership.SplitPort(c.Mesh) // was checked
			c.LAN = discovery.MDNS{Host: host, Public: c.MDNS == MDNSOn}
		}
	default:
		return api.Hintf("use auto, on or off", "there is no mode %q of multicast DNS", c.MDNS)
	}
	return nil
}

// listenPort returns the UDP port for devices, or fallback if none was given. The socket is bound to all addresses.
func (c *Config) listenPort(fallback uint16) (uint16, error) {
	if c.Listen == "" {
		return fallback, nil
	}
	host, port, err := membership.SplitPort(c.Listen)
	if err != nil || host != "" {
		return 0, api.Hintf("use --listen :51820; it listens on every address", "listen address %q is not :PORT", c.Listen)
	}
	return port, nil
}

// Reset returns the configuration with which a gateway starts again after [membership.ErrReset]. What it was told about
// the cluster that it has left is removed.
func (c Config) Reset() Config {
	c.Key, c.Join, c.Token, c.Login, c.Pool, c.Import = nil, "", nil, nil, netip.Prefix{}, nil
	c.Replace, c.BootstrapExpect = "", 0
	return c
}

func (c *Config) outbound() outbound.Dialer { return outbound.Dialer{AllowLocal: c.AllowLocalServers} }

// probeExit is ProbeExit for the addresses that outbound allows. Another gateway may have stored any address.
func (c *Config) probeExit(ctx context.Context, to netip.AddrPort) error {
	if err := c.outbound().CheckProbe(to); err != nil {
		return err
	}
	return c.ProbeExit(ctx, to)
}

// dialDNS is DialDNS for the addresses that outbound allows.
func (c *Config) dialDNS(ctx context.Context, protocol, address string) (net.Conn, error) {
	at, err := netip.ParseAddrPort(address)
	if err == nil {
		err = c.outbound().CheckResolver(at)
	}
	if err != nil {
		return nil, err
	}
	return c.DialDNS(ctx, protocol, address)
}
