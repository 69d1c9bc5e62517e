package node

import (
	"context"
	"net"
	"net/netip"
	"time"

	"golang.zx2c4.com/wireguard/conn"
	wgtun "golang.zx2c4.com/wireguard/tun"

	"gatemesh/mesh"
	"gatemesh/mesh/discovery"
	"gatemesh/node/internal/network"
	"gatemesh/node/internal/network/natsync"
	"gatemesh/node/internal/network/probe"
	"gatemesh/node/internal/vip"
	"gatemesh/vpn/kernel"
)

// Hooks lets tests replace what a gateway takes from the operating system. Each zero field selects the real system.
type Hooks struct {
	// SimulatedHost means that the gateway does not look at the real host: the addresses of Network are the host's
	// addresses, the gateway opens no socket for devices, and the host is never restored from a snapshot. Network and
	// Bind must be set.
	SimulatedHost bool
	Host          string // identifies the machine; gateways with the same Host fail together
	Now           func() time.Time
	// returns the free and total bytes of the store's volume
	Disk func(dir string) (free, total uint64, err error)
	// is called before each commit of the store, and may block or fail in place of the disk
	ProbeDisk func() error
	Control   net.Listener // replaces the control socket
	// is called before each heartbeat, and may block as if the process were paused
	BeforeHeartbeat func()

	// The way to other gateways.
	Network        mesh.Network
	LAN            discovery.LAN
	Link           vip.OpenFunc
	GossipLoadOnly bool // see session.Config

	// The way of the devices' packets.
	Bind conn.Bind
	TUN  wgtun.Device
	// opens another device when TUN has failed; if only TUN is set, reopening fails
	OpenTUN  func() (wgtun.Device, error)
	Mappings natsync.MappingTable // the NAT mappings of the host behind TUN
	Inbound  network.InboundTable // the inbound flows of the host behind TUN
	Routes   probe.HostRoutes     // the routes and links of that host; a simulated host has none

	// The gateway's own probes and connections.
	Probe      func(ctx context.Context, toward []netip.Addr) bool // see session.Config
	ProbeExit  func(context.Context, netip.AddrPort) error         // see probe.Send; probes networks and the uplink
	Resolve    func(ctx context.Context, network, host string) ([]netip.Addr, error)
	DialDNS    func(ctx context.Context, network, address string) (net.Conn, error) // dials upstream resolvers
	DialAlerts func(ctx context.Context, network, address string) (net.Conn, error) // dials alert receivers
	// dials the servers of domain networks
	DialServers func(ctx context.Context, network, address string) (net.Conn, error)
}

// setDefaults fills in the real system for the hooks that are used without a check for nil.
func (h *Hooks) setDefaults() {
	if h.Resolve == nil {
		h.Resolve = net.DefaultResolver.LookupNetIP
	}
	if h.Probe == nil {
		h.Probe = probe.Neighbours
	}
	if h.DialDNS == nil {
		h.DialDNS = net.DefaultResolver.Dial // if a program redirects its own queries, the forwarded queries follow
	}
	if h.DialDNS == nil {
		h.DialDNS = new(net.Dialer).DialContext
	}
	if h.ProbeExit == nil {
		h.ProbeExit = probe.Send
	}
	if h.Routes == nil && !h.SimulatedHost {
		h.Routes = kernel.HostRoutes{}
	}
	if h.Host == "" {
		h.Host = thisHost()
	}
	if h.Now == nil {
		h.Now = time.Now
	}
}
