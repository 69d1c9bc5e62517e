package kernel

import (
	"errors"
	"fmt"
	"io/fs"
	"net/netip"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/gaissmai/bart"
	"github.com/vishvananda/netlink"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"gatemesh/vpn/tun"
)

// Dataplane is a TUN interface through which the kernel routes device packets:
//
//	device ─► gateway ─► Dataplane ─► routes, nft    ─► other interfaces ─► LAN
//	device ◄─ gateway ◄─ Dataplane ◄─ un-NAT, routes ◄───────────────────── LAN
//
// Dataplane is a tun.Device whose Write needs an offset of at least 10 bytes. Open enables forwarding and writes an nft table, and
// Close undoes both. Gateways in the same network namespace find each other through their interface aliases. The aliases record
// the changed kernel settings, so that the last gateway to close can restore them.
type Dataplane struct {
	*tun.Device

	state    string        // Config.StateDir
	lockWait time.Duration // how long Close waits for the lock of the namespace
	link     netlink.Link
	boot     string   // kernel boot ID
	limited  bool     // the kernel can limit the flows of a device
	isolated []guest  // see isolatedGuests
	routing  []string // forwarding sysctls that the host itself had enabled at Open

	mu        sync.Mutex                  // guards the fields below
	closed    bool                        // set by Close
	want      Config                      // desired state, with the actual interface name
	addresses []netip.Prefix              // addresses last applied
	routes    map[netip.Prefix]netip.Addr // routes last applied
	announced bool                        // the host record and the interface aliases have been written
	changes   []sysctlChange              // sysctl changes to revert at Close
	switches  []sysctlChange              // queued by ensureTable for ensureForwarding
	guarded   bool                        // set by ensureTable if the table is in place
	faulty    bool                        // Watch has found a fault
	nat       *nat                        // nil: there is no table
	notOpened error                       // why Config.OpenFirewall failed

	bypassed  bool  // the host may have rules or routes of the bypass
	bypassErr error // error from the last attempt to set up the bypass

	host    atomic.Pointer[Status]
	routes6 atomic.Pointer[bart.Lite] // see func routes6
	sockets []*os.File                // netlink sockets from subscribe
	changed chan struct{}             // signals that the host may have changed

	g errgroup.Group // runs listen

	closeOnce sync.Once
	closeErr  error
}

var _ tun.MultiQueue = (*Dataplane)(nil)

// Open creates the interface and sets up addresses, forwarding and NAT, so that devices reach the host's networks. It first
// cleans up after a killed gateway with the same StateDir. It needs CAP_NET_ADMIN and nftables, and works in the calling
// thread's network namespace. It takes tens of milliseconds, or up to 30 s while another gateway in the namespace opens or
// closes.
//
// After an error the host is unchanged. The error wraps ErrNoPermission or ErrUnsupported if that is the reason.
func Open(c Config) (*Dataplane, error) {
	c, err := c.withDefaults()
	if err != nil {
		return nil, fmt.Errorf("open TUN: %w", err)
	}
	t, err := open(c)
	if err != nil {
		return nil, fmt.Errorf("open TUN: %w", explainPermission(err))
	}
	return t, nil
}

func open(c Config) (_ *Dataplane, err error) {
	if err := Available(); err != nil {
		return nil, err
	}
	ns, err := lockNamespace(lockTimeout)
	if err != nil {
		return nil, err
	}
	defer ns.unlock()
	others, err := gatewayLinks()
	if err != nil {
		return nil, err
	}
	isolated, err := isolatedGuests()
	if err != nil {
		return nil, err
	}
	left := readLeftovers(c, ns)
	isolated = append(slices.DeleteFunc(isolated, func(g guest) bool { return slices.Contains(left.Isolated, g) }), left.Isolated...)
	if left.Interface != "" { // undoLeftovers removes the killed gateway's table
		keepConnections(c.Log)
	}
	inherited, err := undoLeftovers(c, left, others, isolated)
	if err != nil {
		return nil, fmt.Errorf("clean up after a killed gateway: %w", err)
	}
	device, err := tun.Create(c.Name, c.MTU, c.Log)
	if err != nil {
		return nil, err
	}
	t := &Dataplane{Device: device, state: c.StateDir, lockWait: lockTimeout}
	t.changed, t.boot, t.isolated = make(chan struct{}, 1), ns.boot, isolated
	if err := t.open(c, ns, others, inherited); err != nil {
		return nil, errors.Join(err, t.undo())
	}
	if len(others) == 0 && len(inherited) > 0 && left.Interface != t.want.Name { // undoLeftovers has kept the table
		if err := removeTable(left.Interface); err != nil {
			return nil, errors.Join(err, t.undo())
		}
	}
	if err := connectionsTable.remove(); err != nil { // the new table has the same rules
		return nil, errors.Join(err, t.undo())
	}
	return t, nil
}

// open sets up the host. Dataplane.undo reverts the setup.
func (t *Dataplane) open(c Config, ns *namespace, others []gatewayLink, inherited []sysctlChange) error {
	name, err := t.Name()
	if err != nil {
		return err
	}
	if t.link, err = netlink.LinkByName(name); err != nil {
		return fmt.Errorf("find interface %s: %w", name, err)
	}
	c.Name = name
	if err := connectionsBatch().check(); err != nil {
		c.Log.Warn("open connections will not survive a restart of this gateway; the kernel may lack conntrack labels", "error", err)
		c.noLabels = true
	}
	t.want = c
	if c.family(netip.Addr.Is6) && !ipv6Enabled(name) {
		c.Log.Warn("IPv6 is disabled on this host: devices get IPv4 only", "interface", name)
		c = c.withoutIPv6()
	}
	plan, err := t.plan(c)
	if err != nil {
		return err
	}
	t.nat = newNAT(name)
	if err := t.nat.checkFlowRules(); err != nil {
		c.Log.Warn("the flows of a device cannot be limited; the kernel may lack nft_connlimit or nft_limit", "error", err)
	} else {
		t.limited = true
	}
	if err := t.recordChanges(ns, others, mergeChanges(inherited, plan.undo)); err != nil {
		return err
	}
	for _, f := range ipFamilies {
		if f.forwarded() && !f.switchedOn(t.changes) {
			t.routing = append(t.routing, f.master)
		}
	}
	if _, err := t.reconcile(); err != nil {
		return err
	}
	t.updateStatus(nil)
	return t.subscribe()
}

// recordChanges records changes to the host before they are applied, in two places. A file lets this gateway undo the changes at its
// next start. The interface aliases let another gateway in the namespace undo them, if that gateway is the last to close.
func (t *Dataplane) recordChanges(ns *namespace, others []gatewayLink, changes []sysctlChange) error {
	for _, n := range others {
		changes = mergeChanges(changes, n.changes)
	}
	r := hostRecord{
		Boot: ns.boot, Namespace: ns.id, Interface: t.link.Attrs().Name, Changes: changes, Firewall: t.want.OpenFirewall, Isolated: t.isolated,
		Port: t.want.Port,
	}
	if err := r.write(t.state); err != nil {
		return err
	}
	t.changes, t.announced = changes, true
	for _, n := range append(others, gatewayLink{link: t.link}) {
		if err := setAlias(n.link, mergeChanges(n.changes, changes)); err != nil {
			return err
		}
	}
	return nil
}

// Close removes the interface and the nft table. If no other gateway is left in this network namespace, it restores the
// kernel settings. Read returns an error afterwards. Close may be called more than once.
//
// If translated connections are open, a small nft table stays, so that they continue after the next Open. [Clean] removes it.
//
// If containers or virtual machines now depend on forwarding that a gateway enabled, forwarding stays enabled, along with the
// rules that drop other transit traffic.
//
// The interface goes down immediately. If the namespace lock is not free within 30 s, Close continues without it and returns an
// error. Changes that it cannot undo stay recorded for the next Open to undo.
func (t *Dataplane) Close() error {
	t.closeOnce.Do(func() {
		t.mu.Lock()
		defer t.mu.Unlock()
		t.closed = true
		down := t.setDown()
		ns, err := lockNamespace(t.lockWait)
		if err == nil {
			defer ns.unlock()
		}
		if err := errors.Join(down, err, t.undo()); err != nil {
			t.closeErr = fmt.Errorf("close TUN: %w", err)
		}
	})
	return t.closeErr
}

// setDown takes the interface down. It does not need the namespace lock.
func (t *Dataplane) setDown() error {
	err := netlink.LinkSetDown(t.link)
	if err == nil || errors.Is(err, unix.ENODEV) { // ENODEV: another program has removed the interface
		return nil
	}
	return fmt.Errorf("set %s down: %w", t.link.Attrs().Name, err)
}

// undo reverts, in reverse order, all changes that Dataplane.open has made so far.
func (t *Dataplane) undo() error {
	var errs []error
	if t.nat != nil && t.want.OpenFirewall {
		errs = append(errs, closeFirewall(t.want.Name))
	}
	if t.bypassed {
		errs = append(errs, removeBypass(t.want.Port))
	}
	gateways, err := gatewayLinks()
	errs = append(errs, err, t.closeDevice())
	if !t.announced {
		return errors.Join(errs...)
	}
	others := 0
	for _, n := range gateways {
		if n.link.Attrs().Index == t.link.Attrs().Index {
			t.changes = mergeChanges(t.changes, n.changes)
		} else {
			others++
		}
	}
	keepConnections(t.want.Log)
	kept, err := t.undoForwarding(others == 0 && err == nil)
	if err := errors.Join(append(errs, err)...); err != nil {
		return err
	}
	if len(kept) == 0 {
		return removeRecord(t.state)
	}
	t.want.Log.Info("IP forwarding stays on for containers or virtual machines; keeping the nft table that limits forwarding to their traffic",
		"table", t.nat.table)
	r, ok, err := readRecord(t.state)
	if !ok {
		return err
	}
	r.Changes = kept
	return r.write(t.state)
}

// undoForwarding disables forwarding if this is the last gateway in the namespace, and removes the nft table. It returns the
// sysctl changes that it leaves in place for guest bridges. If there are any, the table stays, with only the transit rules.
func (t *Dataplane) undoForwarding(last bool) (kept []sysctlChange, err error) {
	if !last {
		return nil, t.nat.remove()
	}
	links, err := linksWithout(t.isolated)
	if err != nil {
		return nil, err
	}
	if kept, err = switchOff(t.changes, links); err != nil {
		return nil, err
	}
	if len(kept) == 0 {
		return nil, t.nat.remove()
	}
	return kept, t.nat.install(transitRules(t.want.Forwarding, kept, links, t.boot))
}

func (t *Dataplane) closeDevice() error {
	err := t.Device.Close()
	for _, s := range t.sockets {
		err = errors.Join(err, s.Close())
	}
	_ = t.g.Wait() // the goroutines return no errors
	return err
}

// Available returns the ErrNoPermission or ErrUnsupported error that Open would return, as far as it can tell without changing
// the host.
func Available() error {
	if err := checkPermission(); err != nil {
		return err
	}
	return checkNftables()
}

// Privileged reports whether this process is meant to use the kernel's data plane: it is root, or has CAP_NET_ADMIN.
func Privileged() bool { return os.Geteuid() == 0 || hasNetAdmin() }

func hasNetAdmin() bool {
	header := unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}
	var data [2]unix.CapUserData
	return unix.Capget(&header, &data[0]) == nil && data[0].Effective&(1<<unix.CAP_NET_ADMIN) != 0
}

// checkPermission checks for access to /dev/net/tun and for CAP_NET_ADMIN.
func checkPermission() error {
	f, err := os.OpenFile("/dev/net/tun", os.O_RDWR, 0)
	if errors.Is(err, unix.ENOENT) || errors.Is(err, unix.ENODEV) || errors.Is(err, unix.ENXIO) {
		return fmt.Errorf("%w: %w (kernel module tun not loaded, or device not given to this container)", ErrNoPermission, err)
	}
	if err != nil {
		return err
	}
	f.Close()
	if !hasNetAdmin() {
		return fmt.Errorf("%w: process lacks CAP_NET_ADMIN", ErrNoPermission)
	}
	return nil
}

// explainPermission wraps ErrNoPermission around err if the kernel denied an operation. It leaves other permission errors, such
// as those for the state directory, unchanged.
func explainPermission(err error) error {
	var file *fs.PathError
	if errors.As(err, &file) && !strings.HasPrefix(file.Path, "/dev/") && !strings.HasPrefix(file.Path, "/proc/") {
		return err
	}
	refused := errors.Is(err, unix.EPERM) || errors.Is(err, unix.EACCES) || errors.Is(err, unix.EROFS)
	if refused && !errors.Is(err, ErrNoPermission) {
		return fmt.Errorf("%w: %w", ErrNoPermission, err)
	}
	return err
}
