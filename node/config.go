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

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/fault"
	"gatemesh/internal/hostport"
	"gatemesh/mesh"
	"gatemesh/mesh/discovery"
	"gatemesh/node/api"
	"gatemesh/node/internal/membership"
	"gatemesh/node/internal/outbound"
	"gatemesh/vpn/kernel"
)

// Defaults of a [Config].
const (
	DefaultPort      = 51820
	DefaultMesh      = mesh.DefaultListen
	DefaultAdmin     = ":7443" // command-line default; an empty Config.Admin disables the admin port
	DefaultCapacity  = membership.DefaultCapacity
	DefaultPool      = membership.DefaultPool
	DefaultDataplane = DataplaneAuto

	DefaultForwarding = string(kernel.ForwardAuto)
	LetsEncrypt       = "letsencrypt" // default of --admin-acme; Config.AdminACME is then empty
)

// Values of Config.Dataplane.
const (
	DataplaneAuto      = "auto"      // a TUN device if this user may open one, otherwise userspace
	DataplaneTUN       = "tun"       // through a TUN device and the kernel's routing
	DataplaneUserspace = "userspace" // through sockets that this process opens, without privileges
)

// Values of Config.MDNS. Multicast DNS is only ever used on interfaces on which the mesh listens.
const (
	MDNSAuto = "auto" // on private networks
	MDNSOn   = "on"   // also on interfaces with public addresses
	MDNSOff  = "off"  // nowhere
)

// ClusterKey is the secret by which the gateways of a cluster recognise each other.
type ClusterKey = membership.ClusterKey

// Config holds the startup options of a gateway. The comments give the meaning of zero values.
type Config struct {
	Data   string // data directory; required
	Name   string // gateway name; "": the host name, made unique
	Listen string // UDP :PORT for devices; "": the cluster's setting, or else DefaultPort
	// host:port that devices connect to; "": the host of MeshPublic or Mesh, or this host
	Public string
	Mesh   string // [host]:port for other gateways, TCP and UDP; "": DefaultMesh
	// join the LAN cluster that has this key, or else create it; nil: create a new cluster
	Key *ClusterKey
	// Key was copied from a running cluster: wait for that cluster instead of creating it
	KeyInUse  bool
	Join      string                // comma-separated host[:port] of members to join; "": searches the LAN
	Token     *membership.JoinToken // replaces Key and Join; may be nil
	Login     *membership.Login     // obtains a join token from the member at Join; may be nil
	Capacity  int                   // devices that the gateway is sized for; 0: DefaultCapacity
	Replace   string                // name or ID of a dead gateway to replace when joining, or in RestoreInto
	Standby   bool                  // takes devices only while no active gateway has free capacity
	Site      string                // location, such as berlin; "": none
	Pool      netip.Prefix          // IPv4 addresses for devices of a new cluster; zero: DefaultPool
	Dataplane string                // one of the constants above; "": DataplaneAuto
	Socket    string                // path of the control socket; "": SocketName in Data
	Version   string                // version of this program
	Horizon   time.Duration         // longest absence after which a gateway still receives deletions; < 1 s: 30 days
	Log       *slog.Logger          // nil: no log
	Started   func(Started)         // called once the cluster is known; may be nil
	Ready     func()                // called once the gateway serves devices; may be nil

	// StartLevel is the level of the log records about the start. They repeat what the callback Started receives.
	StartLevel slog.Level

	// If BootstrapExpect is not 0, the gateways listed in Join create the cluster once this many of them respond and
	// all are new.
	BootstrapExpect int
	// Ephemeral means that Data is not persistent. The gateway leaves its cluster when it stops, and is never a backup
	// gateway.
	Ephemeral bool
	// Container means that the gateway runs in a container, whose own address is rarely reachable by devices.
	Container bool
	// Demo means that the gateway belongs to a temporary cluster on one machine, as in `gatemesh demo`. The web page
	// differs, a host that cannot send pings is no problem, and no query is sent to an upstream resolver.
	Demo bool
	// FlagAdvice completes the hints that ask for another flag.
	FlagAdvice api.FlagAdvice
	// Import is a WireGuard server to import before any device is served, unless it was imported earlier. It may be
	// nil.
	Import *api.WireGuardServer
	// ForgetEviction allows a gateway to start although it stopped earlier because members reported its eviction. If
	// the gateway really was evicted, it stops again.
	ForgetEviction bool
	// AllowLocalServers allows loopback and link-local addresses for alert receivers, directories, probes and
	// resolvers.
	AllowLocalServers bool
	// TUNName is the name of the TUN interface; "": that of a server that this gateway has imported, or else gatemeshN.
	TUNName string
	// OpenFirewall allows adding rules to the host's firewall so that device traffic is forwarded.
	OpenFirewall bool
	// FlowOffload lets the packets of established flows bypass the host's IP stack, where that is possible; see package
	// offload.
	FlowOffload bool
	// Forwarding selects what the host forwards besides device traffic, see kernel.Forwarding; "": DefaultForwarding.
	Forwarding string
	// MeshPublic is the host:port at which other gateways reach the Mesh address through a port forward. It is empty if
	// there is no port forward.
	MeshPublic string
	// Virtual lists virtual addresses, each with the prefix length of its network. They are added to the setting
	// virtual-addresses, unless the cluster has them or has removed them.
	Virtual []netip.Prefix
	// VirtualHook is a program with arguments, see vip.Config.Hook; nil: none.
	VirtualHook []string
	// DNS is the UDP and TCP [address]:port of the name server for the cluster's public name; "": disabled.
	DNS string
	// Health is the TCP [address]:port for unauthenticated plain-HTTP health checks. If it is empty, only the admin
	// port serves them.
	Health string
	// HealthMetrics also serves /metrics on the health port.
	HealthMetrics bool

	// TCP is the [address]:port of the device port (package deviceport), or TCPOff; "": TCPAuto.
	TCP string
	// TCPPublic is the host:port at which devices reach the device port, for example through a reverse proxy. If it is
	// empty, the host of the Public field is used.
	TCPPublic string

	// Admin is the TCP [address]:port of the web page and the API. If it is empty, the admin port is disabled.
	Admin string
	// AdminOptional lets the gateway start even if the admin port is in use.
	AdminOptional bool
	// AdminCert and AdminKey are the certificate and key files of the admin port; "": the cluster's CA issues a
	// certificate.
	AdminCert, AdminKey string
	// AdminDomain is the domain for an ACME certificate, or empty for none. AdminACME is the ACME directory URL, or
	// empty for Let's Encrypt.
	AdminDomain, AdminACME string
	// AdminURL is where browsers find the page behind a reverse proxy, https://HOST[:PORT][/PATH]; "": there is no
	// proxy.
	AdminURL string
	// TrustedProxies are the addresses whose X-Forwarded-For header the admin port trusts; nil: none.
	TrustedProxies []netip.Prefix
	// MDNS selects the interfaces for announcing and discovering gateways, see the constants above; "": MDNSAuto.
	MDNS string

	Hooks
}

// A Flag declares a flag of `gatemesh up`. The command-line flag, the environment variable, the configuration file key,
// the saved flags and the diagnostics are all derived from this declaration.
type Flag struct {
	Name    string // also names the environment variable: --mesh-public is read from GATEMESH_MESH_PUBLIC
	Field   any    // points into a Config
	Options FlagOptions
	Default string // if the default is "none", passing "none" leaves Field zero
	Usage   string // begins with the name of the value in backquotes, unless Field is a *bool
	Group   string // heading in the help; "" for the common flags
}

// Values of Flag.Group.
const (
	GroupJoining    = "Creating and joining a cluster"
	GroupAddresses  = "Addresses and ports"
	GroupTraffic    = "Devices and their traffic"
	GroupPage       = "Web page and API"
	GroupMonitoring = "Monitoring"
)

// FlagOptions is a set of properties of a [Flag].
type FlagOptions uint8

// Properties of a [Flag].
const (
	FlagSaved FlagOptions = 1 << iota // the value is kept in the data directory for the next start
	// diagnostics show the value; without this option, they show only whether it is set
	FlagPublic
	FlagComputed   // Default is only help text; without the flag, Field stays zero
	FlagFile       // the value is a path, and is made absolute
	FlagRepeatable // the flag may be given several times
	FlagNoEnv      // there is no environment variable
)

// Has reports whether the flag has an option.
func (f Flag) Has(o FlagOptions) bool { return f.Options&o != 0 }

// Flags returns the flags that set the fields of c, in the order of the help text.
func (c *Config) Flags() (all []Flag) {
	group := "" // the common flags come first
	add := func(name string, field any, options FlagOptions, def, usage string) {
		all = append(all, Flag{name, field, options, def, usage, group})
	}
	const setting = FlagSaved | FlagPublic
	add("key", &c.Key, 0, "", "`KEY` cluster key: - asks for it, file:PATH reads it")
	add("join", &c.Join, FlagPublic, "", // a token goes to c.Token
		"`TOKEN|HOST[:PORT]` join token: - asks for it, file:PATH reads it; or comma-separated member addresses, with --key or --user")
	add("name", &c.Name, setting|FlagComputed, "the host's", "`NAME` name of this gateway")
	add("public", &c.Public, setting|FlagComputed, "follows the host", "`HOST:PORT` address that devices connect to")
	add("data", &c.Data, FlagPublic|FlagComputed, "/var/lib/gatemesh for root, else in the user's home",
		"`DIR` data directory")

	group = GroupJoining
	add("bootstrap-expect", &c.BootstrapExpect, FlagPublic|FlagComputed, "never",
		"`N` create the cluster once --join finds N gateways (including this one), none of them in a cluster yet")
	add("replace", &c.Replace, 0, "",
		"`GATEWAY` failed gateway to replace on joining: take its name, settings and networks, and remove it")
	add("ephemeral", &c.Ephemeral, FlagPublic, "",
		"for a temporary data directory: leave the cluster on stop, never act as a backup gateway")
	add("forget-eviction", &c.ForgetEviction, FlagNoEnv, "",
		"start even if members reported this gateway as evicted, and ask the members again")
	add("pool", &c.Pool, FlagPublic|FlagComputed, DefaultPool,
		"`PREFIX` address pool for devices; only when a cluster is created")

	group = GroupAddresses
	add("listen", &c.Listen, setting|FlagComputed, fmt.Sprintf("the cluster's gateway-port, or :%d", DefaultPort),
		"`:PORT` UDP port for devices")
	add("tcp", &c.TCP, setting, TCPAuto,
		"`[ADDR]:PORT|off` TCP address for clients; auto: the port of --listen, while clients need it")
	add("tcp-public", &c.TCPPublic, setting, "none", "`HOST:PORT` address that is forwarded or proxied to --tcp")
	add("mesh", &c.Mesh, setting, DefaultMesh, "`[ADDR]:PORT` TCP and UDP address for other gateways")
	add("mesh-public", &c.MeshPublic, setting, "none", "`HOST:PORT` address that is forwarded to --mesh, TCP and UDP")
	add("mdns", &c.MDNS, setting, MDNSAuto,
		"`MODE` multicast DNS on the interfaces of --mesh: on, off, or auto (not with public addresses)")
	add("virtual-address", &c.Virtual, setting|FlagRepeatable, "none",
		"`ADDR/BITS` floating address to add to the cluster's virtual-addresses, unless it was removed there; repeatable")
	add("virtual-address-hook", &c.VirtualHook, FlagSaved, "none",
		"`COMMAND` command that makes a cloud provider move a virtual address to this host; arguments: address, interface")
	add("dns", &c.DNS, setting, "none",
		"`[ADDR]:PORT` UDP and TCP address for DNS queries about the cluster's public name")

	group = GroupTraffic
	add("capacity", &c.Capacity, setting, strconv.Itoa(DefaultCapacity),
		"`N` devices that this gateway is sized for; exceeded when all gateways are full")
	add("standby", &c.Standby, setting, "", "serve devices only while no active gateway has free capacity")
	add("site", &c.Site, setting, "none",
		"`NAME` location of this gateway; devices stay at a site while it has capacity")
	add("dataplane", &c.Dataplane, setting, DefaultDataplane, "`MODE` auto, tun or userspace")
	add("tun-name", &c.TUNName, setting|FlagComputed, "an imported server's, or "+kernel.FirstName,
		"`NAME` name of the TUN interface")
	add("forwarding", &c.Forwarding, setting, DefaultForwarding,
		"`MODE` what the host routes: tunnel, all, or auto (all if forwarding was on, else tunnel)")
	add("open-firewall", &c.OpenFirewall, setting, "",
		"maintain rules in the host's firewall that allow forwarding of device traffic")
	add("flow-offload", &c.FlowOffload, setting, "",
		"let the packets of established flows bypass the host's IP stack and firewall, to save CPU time")
	add("allow-local-servers", &c.AllowLocalServers, setting, "",
		"allow loopback and link-local addresses for receivers, directories, probes and resolvers")

	group = GroupPage
	add("admin", &c.Admin, setting, DefaultAdmin, "`[ADDR]:PORT|off` TCP address of the web page and the API")
	add("admin-cert", &c.AdminCert, FlagSaved|FlagFile, "none",
		"`FILE` PEM certificate and chain for the web page, instead of the cluster's own")
	add("admin-key", &c.AdminKey, FlagSaved|FlagFile, "", "`FILE` private key for --admin-cert")
	add("admin-domain", &c.AdminDomain, setting, "none",
		"`NAME` get a certificate for NAME by ACME, accepting the CA's terms; NAME:443 must reach the web page")
	add("admin-acme", &c.AdminACME, setting, LetsEncrypt, "`URL` ACME directory")
	add("admin-url", &c.AdminURL, FlagSaved, "none",
		"`URL` web page's URL behind a reverse proxy, for links and redirects; may include a path")
	add("trusted-proxy", &c.TrustedProxies, FlagSaved, "none",
		"`ADDR[/BITS],…` reverse proxies whose X-Forwarded-For header the web page trusts")

	group = GroupMonitoring
	add("health", &c.Health, setting, "none",
		"`[ADDR]:PORT` plain HTTP address for /livez, /readyz, /healthz and /role")
	add("health-metrics", &c.HealthMetrics, setting, "",
		"also serve /metrics on the --health address, without authentication")
	return all
}

// Started describes how a gateway started.
type Started struct {
	Created  bool                  // this start created the cluster
	Joined   bool                  // this start joined the cluster
	Imported bool                  // this start performed Config.Import
	Key      membership.ClusterKey // the current cluster key; zero: none is valid
	Mesh     netip.AddrPort        // address for other gateways
	Public   string                // host:port for devices
	Admin    *api.AdminPort        // nil: the admin port is disabled or in use
	// PrivateEndpoint means that Public is a private address that was detected, not configured.
	PrivateEndpoint bool
	// NeedsJoin means that gateways on other hosts cannot find this gateway by multicast DNS.
	NeedsJoin bool
	// SetupLink creates the link that sets up the first administrator. It is nil if there is already an administrator,
	// or if the Admin field is nil.
	SetupLink func() (api.Link, error)
}

// Validate sets defaults and rejects invalid values.
func (c *Config) Validate() error {
	c.Mesh = cmp.Or(c.Mesh, DefaultMesh)
	c.Dataplane = cmp.Or(c.Dataplane, DefaultDataplane)
	if c.Horizon < time.Second {
		c.Horizon = cluster.DefaultMaxAbsence
	}
	c.Capacity = cmp.Or(c.Capacity, DefaultCapacity)
	if c.Log == nil {
		c.Log = slog.New(slog.DiscardHandler)
	}
	if c.Demo {
		c.DialDNS = dialDemoResolver
	}
	c.Hooks.setDefaults()
	switch {
	case c.Data == "":
		return errors.New("no data directory given")
	case c.Key != nil && *c.Key == (membership.ClusterKey{}):
		return membership.ErrKey
	case c.BootstrapExpect < 0 || c.BootstrapExpect > membership.MaxJoinAddresses:
		return fault.Hintf("give the number of gateways that start together",
			"--bootstrap-expect must be between 0 and %d", membership.MaxJoinAddresses)
	case c.BootstrapExpect > 0 && (c.Key == nil || c.Join == "" || c.Login != nil):
		return fault.Hintf("give all gateways the same --key, and a --join that lists them all",
			"--bootstrap-expect needs --key and --join HOST")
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
		return fault.Hintf("use auto, tun or userspace", "there is no data plane %q", c.Dataplane)
	}
	if err := kernel.Forwarding(cmp.Or(c.Forwarding, DefaultForwarding)).Validate(); err != nil {
		return fault.Hintf("use auto, tunnel or all", "%w", err)
	}
	if err := kernel.CheckName(cmp.Or(c.TUNName, kernel.FirstName)); err != nil {
		return fault.Hintf("use a name such as --tun-name wg0", "%w", err)
	}
	if _, err := c.listenPort(DefaultPort); err != nil {
		return err
	}
	if _, _, err := hostport.Split(c.Mesh); err != nil {
		return fault.Hintf("use --mesh :7946 or --mesh ADDRESS:PORT", "mesh address %q: %w", c.Mesh, err)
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
		if err := model.ValidatePool(c.Pool); err != nil {
			return fault.Hintf("the default is "+DefaultPool, "pool %s: %w", c.Pool, err)
		}
	}
	for _, check := range []func() error{
		c.chooseLAN, c.validateVirtual, c.validateAdmin, c.validateDNS, c.validateHealth, c.validateTCP,
	} {
		if err := check(); err != nil {
			return err
		}
	}
	return nil
}

// chooseLAN sets LAN according to MDNS and Mesh.
func (c *Config) chooseLAN() error {
	switch c.MDNS {
	case MDNSOff:
		c.LAN = discovery.Empty{}
	case "", MDNSAuto, MDNSOn:
		if c.LAN == nil {
			host, _, _ := hostport.Split(c.Mesh) // already validated
			c.LAN = discovery.MDNS{Host: host, Public: c.MDNS == MDNSOn}
		}
	default:
		return fault.Hintf("use auto, on or off", "there is no multicast DNS mode %q", c.MDNS)
	}
	return nil
}

// listenPort returns the UDP port for devices, or fallback if none was given. The socket is bound to all addresses.
func (c *Config) listenPort(fallback uint16) (uint16, error) {
	if c.Listen == "" {
		return fallback, nil
	}
	host, port, err := hostport.Split(c.Listen)
	if err != nil || host != "" {
		return 0, fault.Hintf("use --listen :51820; the gateway listens on every address",
			"listen address %q is not :PORT", c.Listen)
	}
	return port, nil
}

// Reset returns the configuration for the restart after [membership.ErrReset], without the options that refer to the
// former cluster.
func (c Config) Reset() Config {
	c.Key = nil
	c.Join = ""
	c.Token = nil
	c.Login = nil
	c.Pool = netip.Prefix{}
	c.Import = nil
	c.Replace = ""
	c.BootstrapExpect = 0
	return c
}

// Settings returns the names and meanings of the cluster's settings, for callers that have no gateway to ask.
func Settings() (all []api.Setting) {
	for _, x := range model.AdminSettings {
		all = append(all, api.Setting{Name: x.Name, Meaning: x.Meaning})
	}
	return all
}

func (c *Config) outbound() outbound.Dialer { return outbound.Dialer{AllowLocal: c.AllowLocalServers} }

// probeExit calls ProbeExit if the outbound policy allows the address. The address is untrusted: another gateway may
// have stored it.
func (c *Config) probeExit(ctx context.Context, to netip.AddrPort) error {
	if err := c.outbound().CheckProbe(to); err != nil {
		return err
	}
	return c.ProbeExit(ctx, to)
}

// dialDNS calls DialDNS if the outbound policy allows the address.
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

// knowsPublic reports whether a public or virtual address was configured.
func (c *Config) knowsPublic() bool { return c.Public != "" || len(c.Virtual) > 0 }
