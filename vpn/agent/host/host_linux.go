package host

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"maps"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
	"golang.zx2c4.com/wireguard/conn"
	"golang.zx2c4.com/wireguard/tun"

	"gatemesh/internal/loop"
)

// linkAlias marks the client's interface. Only one client can run per network namespace, because the routing and nftables tables
// are shared. The interface serves as the lock, because it disappears with its process.
const linkAlias = "gatemesh client"

// Host manages the TUN interface and the client's changes to the host. Its methods may be called concurrently.
type Host struct {
	name     string
	index    int
	device   tun.Device
	resolver *net.Resolver
	log      *slog.Logger

	mu       sync.Mutex // guards the rest
	closed   bool
	settings *Settings // nil before the first Apply
	failed   bool      // the last attempt to apply the settings failed
	dns      nameService
	firewall firewall
	warnings
}

// Open creates the TUN interface and cleans up after a crashed client. The interface has no address or route until Apply. Errors
// wrap ErrNoPermission, ErrUnsupported or ErrInUse where applicable.
func Open(c Config) (*Host, error) {
	h := &Host{name: cmp.Or(c.Name, DefaultName), log: cmp.Or(c.Log, slog.New(slog.DiscardHandler))}
	h.warnings = newWarnings(h.log)
	if err := h.createLink(); err != nil {
		return nil, fmt.Errorf("create interface %s: %w", h.name, err)
	}
	h.dns.linkIndex, h.dns.log = h.index, h.log
	if err := h.undo(); err != nil {
		h.log.Warn("cannot undo all changes of an earlier run", "error", err)
	}
	h.dns.findOutsideServers()
	h.resolver = NewResolver(h.dns.outsideServers, dialMarked)
	return h, nil
}

func (h *Host) createLink() (err error) {
	if err := checkLinks(h.name, 0); err != nil {
		return err
	}
	if _, err := os.Stat("/dev/net/tun"); errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("%w: /dev/net/tun does not exist", ErrUnsupported)
	}
	switch h.device, err = tun.CreateTUN(h.name, DefaultMTU); {
	case errors.Is(err, fs.ErrPermission):
		return ErrNoPermission
	case errors.Is(err, unix.ENODEV):
		return ErrUnsupported
	case errors.Is(err, unix.EBUSY):
		return ErrInUse
	case err != nil:
		return err
	}
	link, err := netlink.LinkByName(h.name)
	if err == nil {
		h.index = link.Attrs().Index
		err = netlink.LinkSetAlias(link, linkAlias)
	}
	if err == nil {
		err = checkLinks(h.name, h.index) // another client may be starting at the same time
	}
	if err != nil {
		_ = h.device.Close()
	}
	return err
}

// checkLinks returns an error if some interface already has the given name, or if some interface belongs to another client. The
// second argument is the index of the caller's own interface, which is skipped.
func checkLinks(name string, own int) error {
	links, err := dump(netlink.LinkList)
	if err != nil {
		return fmt.Errorf("list interfaces: %w", err)
	}
	for _, l := range links {
		switch link := l.Attrs(); {
		case link.Index == own:
		case link.Alias == linkAlias:
			return fmt.Errorf("%w, on interface %s", ErrInUse, link.Name)
		case link.Name == name:
			return errors.New("another interface has this name")
		}
	}
	return nil
}

// Device returns the TUN interface. Close closes it, but the caller may do so earlier.
func (h *Host) Device() tun.Device { return h.device }

// Name returns the name of the TUN interface.
func (h *Host) Name() string { return h.name }

// Bind returns nil: on Linux, Mark keeps any UDP socket outside the tunnel.
func (*Host) Bind() conn.Bind { return nil }

// Mark returns the SO_MARK value that makes a socket's packets bypass the tunnel.
func (*Host) Mark() uint32 { return socketMark }

// Resolver returns a resolver that asks the host's own name servers, outside the tunnel.
func (h *Host) Resolver() *net.Resolver { return h.resolver }

// DialContext is [net.Dialer.DialContext] outside the tunnel, for both the lookup and the connection.
func (h *Host) DialContext(ctx context.Context, network, address string) (net.Conn, error) {
	return (&net.Dialer{Resolver: h.resolver, Control: markSocket}).DialContext(ctx, network, address)
}

func dialMarked(ctx context.Context, network string, to netip.AddrPort) (net.Conn, error) {
	return (&net.Dialer{Control: markSocket}).DialContext(ctx, network, to.String())
}

func markSocket(_, _ string, c syscall.RawConn) (err error) {
	failure := c.Control(func(fd uintptr) { err = unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_MARK, socketMark) })
	return errors.Join(failure, err)
}

// Apply updates the host to match s without interrupting connections. If s is invalid, nothing is changed. If one step fails,
// Apply still performs the other steps, and Run retries later. After Close, Apply returns os.ErrClosed.
func (h *Host) Apply(s Settings) error {
	s, err := s.Normalize()
	if err != nil {
		return err
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.closed {
		return os.ErrClosed
	}
	h.settings = &s
	err = h.reconcile()
	h.failed = err != nil
	return err
}

// Run reapplies the settings when the host's network changes, and checks resolv.conf and the firewall every 3 s. It logs
// failures and retries. It returns nil when ctx is done, or an error if it cannot read netlink notifications.
func (h *Host) Run(ctx context.Context) error {
	events, err := subscribe()
	if err != nil {
		return err
	}
	defer events.close()
	for changed := true; ctx.Err() == nil; {
		h.repair(changed)
		if changed, err = events.wait(ctx, time.Now().Add(loop.Until(loop.Period))); err != nil {
			return err
		}
	}
	return nil
}

// repair applies the settings if the network has changed, or if somebody has replaced resolv.conf or the firewall.
func (h *Host) repair(networkChanged bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.closed || h.settings == nil {
		return
	}
	var err error
	if networkChanged || h.failed || (h.firewall.plan.tunnel != "" && !h.firewall.plan.installed()) {
		err = h.reconcile()
	} else {
		err = h.dns.apply(h.dns.plan)
	}
	h.failed = err != nil
	h.warn(warnNotApplied, h.failed, "error", err)
}

// reconcile changes whatever differs between the host and the settings.
func (h *Host) reconcile() error {
	s := *h.settings
	link, err := netlink.LinkByIndex(h.index)
	if err != nil {
		return fmt.Errorf("find interface %s: %w", h.name, err)
	}
	n, err := readNetwork(h.name)
	if err != nil {
		return err
	}
	if err := setLink(link, s.MTU); err != nil {
		return err
	}
	if disabled, _ := readSysctl("ipv6/conf/" + h.name + "/disable_ipv6"); disabled != "0" {
		s.Addresses = slices.DeleteFunc(slices.Clone(s.Addresses), func(p netip.Prefix) bool { return p.Addr().Is6() })
	}
	branch, missing := planBranch(s.Networks, s.Claimed, n)
	h.warn("a network of this branch router is not reachable on any interface; its traffic is dropped", len(missing) > 0, "networks", missing)
	firewallErr := h.firewall.apply(h.name, s, branch, n)
	h.warn("cannot save the host's kernel settings in "+runDir, h.firewall.copyErr != nil, "error", h.firewall.copyErr)
	if firewallErr != nil && slices.Contains(s.Routes, netip.PrefixFrom(netip.IPv4Unspecified(), 0)) && h.dropsReplies() {
		// Install no routes. With a default route through the tunnel but no firewall rules, the kernel would drop the gateway's
		// replies, and the host would have no network at all.
		firewallErr = fmt.Errorf("a default route under strict rp_filter needs nftables and src_valid_mark; "+
			"load the module nf_tables, or set net.ipv4.conf.all.rp_filter=2: %w", firewallErr)
		s.Routes = nil
	} else if len(s.Networks) == 0 { // only branch routers require nftables
		h.warn("cannot install the firewall rules", firewallErr != nil, "error", firewallErr)
		firewallErr = nil
	}
	local := localPrefixes(s, n)
	routes, omitted := planRoutes(s, local)
	h.warn(warnLocalRoutes, len(omitted) > 0, "routes", omitted)
	if len(families()) == 1 {
		maps.DeleteFunc(routes, func(p netip.Prefix, _ int) bool { return p.Addr().Is6() })
	}
	dns := planDNS(s, local)
	h.warn(warnNoNameServer, len(s.DNS) > 0 && len(dns.servers) == 0, "servers", s.DNS)
	return errors.Join(firewallErr, setAddresses(link, s.Addresses), setRoutes(h.index, routes), setPolicyRules(true), h.dns.apply(dns))
}

// dropsReplies reports whether a default route through the tunnel would make the kernel drop the gateway's replies. That happens
// under strict reverse path filtering, unless the replies are marked. They are marked if src_valid_mark is on and the firewall rules
// installed earlier are still in place.
func (h *Host) dropsReplies() bool {
	sysctls := readSysctls()
	marked := h.firewall.plan.tunnel != "" && h.firewall.plan.installed() && sysctls[srcValidMark] == "1"
	return strictReversePath(sysctls) && !marked
}

// Close undoes all changes and deletes the interface. Further calls do nothing.
func (h *Host) Close() error {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.closed {
		return nil
	}
	h.closed = true
	err := h.undo()
	_ = h.device.Close() // the device is closed even if an error is reported
	return err
}

func (h *Host) undo() error {
	return errors.Join(h.dns.remove(), setPolicyRules(false), setRoutes(0, nil), h.firewall.remove())
}

// settleTime is how long to wait for further netlink messages that belong to the same change, such as an address and its routes.
const settleTime = 20 * time.Millisecond

// Watch calls the changed function whenever the host's addresses or main-table routes change. It returns nil when ctx is done.
// Lease renewals are not reported, nor are changes to the interface whose name is in the ignore parameter. Watch needs no
// privileges.
func Watch(ctx context.Context, ignore string, changed func()) error {
	events, err := subscribe()
	if err != nil {
		return err
	}
	defer events.close()
	last, err := describeNetwork(ignore)
	if err != nil {
		return err
	}
	for {
		if _, err := events.wait(ctx, time.Time{}); err != nil || ctx.Err() != nil {
			return err
		}
		// A read error means that the network is changing right now.
		if now, err := describeNetwork(ignore); err != nil || !slices.Equal(now, last) {
			last = now
			changed()
		}
	}
}

// describeNetwork lists the host's usable addresses and its routes.
func describeNetwork(ignore string) (lines []string, err error) {
	n, err := readNetwork(ignore)
	return n.describe(ignore), err
}

// subscription receives the kernel's messages about links, addresses, routes and rules. Their content is not used.
type subscription struct{ socket *os.File }

func subscribe() (subscription, error) {
	const groups = unix.RTMGRP_LINK | unix.RTMGRP_IPV4_IFADDR | unix.RTMGRP_IPV6_IFADDR |
		unix.RTMGRP_IPV4_ROUTE | unix.RTMGRP_IPV6_ROUTE | unix.RTMGRP_IPV4_RULE | 1<<(unix.RTNLGRP_IPV6_RULE-1)
	fd, err := unix.Socket(unix.AF_NETLINK, unix.SOCK_RAW|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, unix.NETLINK_ROUTE)
	if err != nil {
		return subscription{}, fmt.Errorf("watch the network: %w", err)
	}
	if err := unix.Bind(fd, &unix.SockaddrNetlink{Groups: groups}); err != nil {
		_ = unix.Close(fd)
		return subscription{}, fmt.Errorf("watch the network: %w", err)
	}
	return subscription{os.NewFile(uintptr(fd), "netlink")}, nil
}

func (s subscription) close() { _ = s.socket.Close() }

// wait waits for a netlink message and reports whether one arrived before the deadline passed or ctx was done. A zero deadline
// means no deadline.
func (s subscription) wait(ctx context.Context, deadline time.Time) (changed bool, err error) {
	defer context.AfterFunc(ctx, s.close)()
	var start [1]byte // the kernel drops the rest of a message
	for {
		_ = s.socket.SetReadDeadline(deadline) // fails only if the socket is closed, and then Read fails too
		_, err := s.socket.Read(start[:])
		switch {
		case ctx.Err() != nil:
			return false, nil
		case errors.Is(err, os.ErrDeadlineExceeded):
			return changed, nil
		case err != nil && !errors.Is(err, unix.ENOBUFS): // an overflow also signals a change
			return false, fmt.Errorf("watch the network: %w", err)
		case !changed:
			changed, deadline = true, time.Now().Add(settleTime)
		}
	}
}

// runDir holds the locks on the host's DNS, and a copy of the saved kernel settings.
const runDir = "/run/gatemesh-host"

var errDNSInUse = errors.New("a client in another network namespace has set this host's name servers; " +
	"stop that client, or give this namespace its own resolv.conf (see ip-netns(8))")

// lockDNS locks a DNS manager's configuration, which network namespaces share. The only error is errDNSInUse. If runDir is not
// writable, it returns a nil file and takes no lock.
func lockDNS(manager dnsManager) (*os.File, error) {
	name := string(manager)
	if manager == managerFile {
		name += "-" + resolvConfID()
	}
	_ = os.MkdirAll(runDir, 0o700) // on error, OpenFile fails too
	file, err := os.OpenFile(filepath.Join(runDir, name+".lock"), os.O_RDWR|os.O_CREATE, 0o600)
	if err == nil && errors.Is(unix.Flock(int(file.Fd()), unix.LOCK_EX|unix.LOCK_NB), unix.EWOULDBLOCK) {
		_ = file.Close()
		return nil, errDNSInUse
	}
	return file, nil
}

// resolvConfID identifies this mount namespace's resolv.conf. It uses the file's inode if the file is a mount point. Otherwise
// it uses the directory's inode, because editing replaces the file.
func resolvConfID() string {
	var s unix.Statx_t
	if err := unix.Statx(unix.AT_FDCWD, resolvConf, 0, unix.STATX_INO, &s); err != nil || s.Attributes&unix.STATX_ATTR_MOUNT_ROOT == 0 {
		_ = unix.Statx(unix.AT_FDCWD, filepath.Dir(resolvConf), 0, unix.STATX_INO, &s) // on error, all files get the same ID
	}
	return fmt.Sprintf("%d-%d-%d", s.Dev_major, s.Dev_minor, s.Ino)
}

// savedCopyPath returns the path of the file that holds the saved sysctls for this boot and network namespace. The namespace is
// identified by its cookie. Before Linux 5.14 its inode number is used instead, although the kernel may reuse that number.
func savedCopyPath() string {
	var id uint64
	if fd, err := unix.Socket(unix.AF_INET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0); err == nil {
		id, _ = unix.GetsockoptUint64(fd, unix.SOL_SOCKET, unix.SO_NETNS_COOKIE)
		_ = unix.Close(fd)
	}
	if s := new(unix.Stat_t); id == 0 && unix.Stat("/proc/thread-self/ns/net", s) == nil {
		id = s.Ino
	}
	return filepath.Join(runDir, fmt.Sprintf("sysctls-%s-%d.json", bootID(), id))
}

// writeSavedCopy replaces the copy of the saved kernel settings. If there are no settings to save, it deletes the copy.
func writeSavedCopy(saved sysctls) error {
	path := savedCopyPath()
	if len(saved) == 0 {
		if _, err := os.Stat(path); errors.Is(err, fs.ErrNotExist) || errors.Is(err, fs.ErrPermission) {
			return nil
		}
		return os.Remove(path)
	}
	content, _ := json.Marshal(saved) // cannot fail for strings
	if err := os.MkdirAll(runDir, 0o700); err != nil {
		return err
	}
	if err := os.WriteFile(path+".new", content, 0o600); err != nil {
		return err
	}
	return os.Rename(path+".new", path)
}

// readSavedCopy reads the copy of the saved kernel settings. It returns an empty map if there is no usable copy.
func readSavedCopy() sysctls {
	var saved sysctls
	if content, err := os.ReadFile(savedCopyPath()); err != nil || json.Unmarshal(content, &saved) != nil || saved == nil {
		return sysctls{}
	}
	return saved
}
