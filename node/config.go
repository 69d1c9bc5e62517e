package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"strconv"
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
	LetsEncrypt       = "letsencrypt" // default of --admin-acme; Config.AdminACME is then empty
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

// A Flag declares a flag of `gatemesh up`. The command line, the environment variable, the key in the configuration file, the
// saved flags and the diagnostics all follow from it.
type Flag struct {
	Name    string // --mesh-public is also read from GATEMESH_MESH_PUBLIC
	Field   any    // points into a Config
	Options FlagOptions
	Default string // if it is "none", that word leaves Field zero
	Usage   string // begins with the name of the value in backquotes, unless Field is a *bool
}

// FlagOptions is a set of properties of a [Flag].
type FlagOptions uint8

// Properties of a [Flag].
const (
	FlagSaved      FlagOptions = 1 << iota // the value is kept in the data directory for the next start
	FlagPublic                             // diagnostics show the value; otherwise it is secret, and they show only whether it is set
	FlagComputed                           // Default only describes what a zero Field means
	FlagFile                               // the value is a path, and is made absolute
	FlagRepeatable                         // the flag may be given several times
	FlagNoEnv                              // there is no environment variable
)

// Has reports whether the flag has an option.
func (f Flag) Has(o FlagOptions) bool { return f.Options&o != 0 }

// Flags returns the flags that set the fields of c, in the order of the help text.
func (c *Config) Flags() (all []Flag) {
	add := func(name string, field any, options FlagOptions, def, usage string) {
		all = append(all, Flag{name, field, options, def, usage})
	}
	const setting = FlagSaved | FlagPublic
	add("key", &c.Key, 0, "", "`KEY` cluster key, gmk1-… or file:PATH")
	add("join", &c.Join, FlagPublic, "", // a token goes to c.Token
		"`TOKEN|HOST[:PORT]` join token, gmt1-… or file:PATH; or members, comma-separated, with --key or --user")
	add("bootstrap-expect", &c.BootstrapExpect, FlagPublic|FlagComputed, "never",
		"`N` create the cluster once --join leads to N gateways, this one included, and all are new")
	add("ephemeral", &c.Ephemeral, FlagPublic, "", "the data directory does not last: leave the cluster at a stop, and be no backup gateway")
	add("name", &c.Name, setting|FlagComputed, "the host's", "`NAME` name of this gateway")
	add("data", &c.Data, FlagPublic|FlagComputed, "/var/lib/gatemesh for root, else in the user's home", "`DIR` data directory")
	add("listen", &c.Listen, setting|FlagComputed, fmt.Sprintf("the cluster's gateway-port, or :%d", DefaultPort),
		"`:PORT` UDP port for devices")
	add("public", &c.Public, setting|FlagComputed, "follows the host", "`HOST:PORT` address that devices connect to")
	add("tcp", &c.TCP, setting, TCPAuto, "`[ADDR]:PORT|off` TCP address for clients; auto: the port of --listen, while clients need it")
	add("tcp-public", &c.TCPPublic, setting, "none", "`HOST:PORT` address that is forwarded or proxied to --tcp")
	add("mesh", &c.Mesh, setting, DefaultMesh, "`[ADDR]:PORT` TCP and UDP address for other gateways")
	add("mesh-public", &c.MeshPublic, setting, "none", "`HOST:PORT` address that is forwarded to --mesh, TCP and UDP")
	add("mdns", &c.MDNS, setting, MDNSAuto, "`MODE` multicast DNS on the interfaces of --mesh: on, off, or auto (not with public addresses)")
	add("virtual-address", &c.Virtual, setting|FlagRepeatable, "none",
		"`ADDR/BITS` address that one gateway of this network holds at a time; repeatable")
	add("virtual-address-hook", &c.VirtualHook, FlagSaved, "none",
		"`COMMAND` has a cloud lead a virtual address here; gets address and interface")
	add("dns", &c.DNS, setting, "none", "`[ADDR]:PORT` UDP and TCP address that answers for the cluster's public name")
	add("health", &c.Health, setting, "none", "`[ADDR]:PORT` plain HTTP address for /livez, /readyz, /healthz and /role")
	add("health-metrics", &c.HealthMetrics, setting, "", "serve /metrics there too, to anybody")
	add("replace", &c.Replace, 0, "", "`GATEWAY` that is lost: when joining, take its name, settings and networks, and remove it")
	add("capacity", &c.Capacity, setting, strconv.Itoa(DefaultCapacity), "`N` devices to serve at most")
	add("standby", &c.Standby, setting, "", "serve devices only while no active gateway has room")
	add("site", &c.Site, setting, "none", "`NAME` where it stands; devices stay at a site while that has room")
	add("pool", &c.Pool, FlagPublic|FlagComputed, DefaultPool, "`PREFIX` address pool for devices; only when a cluster is created")
	add("dataplane", &c.Dataplane, setting, DefaultDataplane, "`MODE` auto, tun or userspace")
	add("forwarding", &c.Forwarding, setting, DefaultForwarding,
		"`MODE` what the host routes: tunnel, all, or auto (all if forwarding was on, else tunnel)")
	add("open-firewall", &c.OpenFirewall, setting, "", "keep rules in the host's firewall that let it forward packets of devices")
	add("allow-local-servers", &c.AllowLocalServers, setting, "", "let receivers, directories, probes and resolvers be loopback or link-local")
	add("forget-eviction", &c.ForgetEviction, FlagNoEnv, "",
		"start although members have said that this gateway was evicted, and ask them again")
	add("admin", &c.Admin, setting, DefaultAdmin, "`[ADDR]:PORT|off` TCP address of the web page and the API")
	add("admin-cert", &c.AdminCert, FlagSaved|FlagFile, "none", "`FILE` certificate and chain for it in PEM, in place of the cluster's own")
	add("admin-key", &c.AdminKey, FlagSaved|FlagFile, "", "`FILE` key of that certificate")
	add("admin-domain", &c.AdminDomain, setting, "none",
		"`NAME` get its certificate by ACME, under the issuer's terms; NAME:443 must lead to it")
	add("admin-acme", &c.AdminACME, setting, LetsEncrypt, "`URL` ACME directory")
	add("admin-url", &c.AdminURL, FlagSaved, "none", "`URL` of the web page at a reverse proxy, for links and redirects; it may have a path")
	add("trusted-proxy", &c.TrustedProxies, FlagSaved, "none",
		"`ADDR[/BITS],…` reverse proxies whose X-Forwarded-For names the client of the web page")
	return all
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
