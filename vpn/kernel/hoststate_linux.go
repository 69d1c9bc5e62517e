package kernel

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

const (
	recordName  = "tun.json"
	recordLimit = 1 << 20 // maximum file size in bytes; one change takes less than 128
	aliasPrefix = "gatemesh"
	aliasLimit  = 255 // bytes; IFALIASZ minus the terminating NUL
	cloneDevice = "/dev/net/tun"
	lockName    = "gatemesh-lock"
	lockTimeout = 30 * time.Second // a gateway normally holds the lock for about 50 ms
)

// namespace is a lock on the calling thread's network namespace. It keeps other gateways from opening or closing a Dataplane in
// that namespace. The lock is a TUN interface named lockName, so only a process with CAP_NET_ADMIN can take it; any user could
// take a file lock. The lock works across containers and users, and is released when the process exits.
type namespace struct {
	file *os.File // keeps the lock interface alive
	id   string   // namespace ID, unique until the next boot
	boot string   // kernel boot ID
}

// lockNamespace locks the current network namespace, waiting up to timeout if another gateway holds the lock.
func lockNamespace(timeout time.Duration) (_ *namespace, err error) {
	request, err := unix.NewIfreq(lockName)
	if err != nil {
		return nil, err
	}
	request.SetUint16(unix.IFF_TUN | unix.IFF_NO_PI | unix.IFF_TUN_EXCL)
	f, err := os.OpenFile(cloneDevice, os.O_RDWR, 0)
	if err != nil {
		return nil, fmt.Errorf("lock network namespace: %w", err)
	}
	defer func() {
		if err != nil {
			f.Close()
		}
	}()
	for deadline := time.Now().Add(timeout); ; time.Sleep(5 * time.Millisecond) {
		if err = unix.IoctlIfreq(int(f.Fd()), unix.TUNSETIFF, request); err == nil {
			break
		}
		if !errors.Is(err, unix.EBUSY) {
			return nil, fmt.Errorf("lock network namespace: %w", err)
		}
		if time.Now().After(deadline) {
			return nil, fmt.Errorf("lock network namespace: another gateway holds it (interface %s): %w", lockName, err)
		}
	}
	ns := &namespace{file: f}
	if ns.boot, err = readSysctl("kernel/random/boot_id"); err != nil {
		return nil, fmt.Errorf("read boot id: %w", err)
	}
	if ns.id, err = namespaceID(); err != nil {
		return nil, fmt.Errorf("identify network namespace: %w", err)
	}
	return ns, nil
}

func (ns *namespace) unlock() { ns.file.Close() }

// namespaceID returns the network namespace's cookie, or its inode number before Linux 5.14.
func namespaceID() (string, error) {
	s, err := unix.Socket(unix.AF_INET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return "", err
	}
	defer unix.Close(s)
	if cookie, err := unix.GetsockoptUint64(s, unix.SOL_SOCKET, unix.SO_NETNS_COOKIE); err == nil {
		return "cookie " + strconv.FormatUint(cookie, 10), nil
	}
	var stat unix.Stat_t
	if err := unix.Stat("/proc/thread-self/ns/net", &stat); err != nil {
		return "", err
	}
	return "inode " + strconv.FormatUint(stat.Ino, 10), nil
}

// hostRecord lists what a gateway has changed on the host, or is about to change.
type hostRecord struct {
	Boot      string         `json:"boot"`
	Namespace string         `json:"namespace"`
	Interface string         `json:"interface"`
	Changes   []sysctlChange `json:"changes"`
	Firewall  bool           `json:"firewall,omitempty"` // openFirewall may have added rules
	Isolated  []guest        `json:"isolated,omitempty"` // result of isolatedGuests, which must run before forwarding is enabled
	Port      uint16         `json:"port,omitempty"`     // UDP port for which bypass rules may exist
}

// write replaces the record in dir. It does not fsync: a kernel crash resets the settings and so makes the record obsolete.
func (r hostRecord) write(dir string) (err error) {
	if dir == "" {
		return nil
	}
	defer func() {
		if err != nil {
			err = fmt.Errorf("record changes to the host: %w", err)
		}
	}()
	b, err := json.Marshal(r)
	if err != nil {
		return err
	}
	f, err := os.CreateTemp(dir, recordName+".*")
	if err != nil {
		return err
	}
	defer os.Remove(f.Name()) // no-op after a successful rename
	_, err = f.Write(b)
	if err := errors.Join(err, f.Close()); err != nil {
		return err
	}
	return os.Rename(f.Name(), filepath.Join(dir, recordName))
}

// readRecord returns the record in dir; ok is false if there is none.
func readRecord(dir string) (r hostRecord, ok bool, err error) {
	if dir == "" {
		return r, false, nil
	}
	path := filepath.Join(dir, recordName)
	info, err := os.Stat(path)
	if errors.Is(err, fs.ErrNotExist) {
		return r, false, nil
	}
	if err != nil {
		return r, false, err
	}
	if info.Size() > recordLimit {
		return r, false, fmt.Errorf("%s: larger than %d bytes", path, recordLimit)
	}
	b, err := os.ReadFile(path)
	if err != nil {
		return r, false, err
	}
	if r, err = decodeRecord(b); err != nil {
		return r, false, fmt.Errorf("%s: %w", path, err)
	}
	return r, true, nil
}

func decodeRecord(b []byte) (r hostRecord, err error) {
	if err := json.Unmarshal(b, &r); err != nil {
		return r, err
	}
	if len(r.Interface) > 15 || !validName.MatchString(r.Interface) || strings.Contains(r.Interface, "%") {
		return r, fmt.Errorf("invalid interface name %.40q", r.Interface)
	}
	return r, nil
}

func removeRecord(dir string) error {
	if dir == "" {
		return nil
	}
	err := os.Remove(filepath.Join(dir, recordName))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("remove record of changes: %w", err)
	}
	return nil
}

// readLeftovers returns the record that a previous gateway process left in the state directory for this boot and namespace, or
// the zero record. An unreadable record does not prevent startup.
func readLeftovers(c Config, ns *namespace) hostRecord {
	r, ok, err := readRecord(c.StateDir)
	if err != nil {
		c.Log.Warn("record of changes to the host is unreadable: if a gateway was killed, forwarding stays on", "error", err)
	}
	if !ok || r.Boot != ns.boot || r.Namespace != ns.id {
		return hostRecord{}
	}
	return r
}

// undoLeftovers reverts the changes of a killed gateway, whose interface the kernel has already removed. It returns the sysctl
// changes that it leaves in place. If other gateways run in this namespace, all sysctl changes stay. Otherwise only the changes that
// guest bridges depend on stay. If guest bridges keep any change in place, the killed gateway's nft table stays too.
func undoLeftovers(c Config, r hostRecord, others []gatewayLink, isolated []guest) (kept []sysctlChange, err error) {
	for _, port := range slices.Compact([]uint16{r.Port, c.Port}) { // if another gateway now uses r.Port, it will restore its bypass rules
		if port == 0 {
			continue
		}
		if err := removeBypass(port); err != nil {
			c.Log.Warn("policy rules of a killed gateway may not have been removed", "error", err)
		}
	}
	if r.Interface == "" {
		return nil, nil
	}
	if slices.ContainsFunc(others, func(n gatewayLink) bool { return n.link.Attrs().Name == r.Interface }) {
		return r.Changes, nil // another gateway now uses that name and its table
	}
	if r.Firewall {
		if err := closeFirewall(r.Interface); err != nil {
			c.Log.Warn("firewall rules of a killed gateway may not have been removed", "error", err)
		}
	}
	if len(others) > 0 {
		return r.Changes, removeTable(r.Interface)
	}
	links, err := linksWithout(isolated)
	if err != nil {
		return nil, err
	}
	// Disable forwarding first: without the table, the host would route for anybody.
	if kept, err = switchOff(r.Changes, links); err != nil || len(kept) > 0 {
		return kept, err
	}
	if err := removeTable(r.Interface); err != nil {
		return nil, err
	}
	return nil, removeRecord(c.StateDir)
}

// gatewayLink is a gateway's interface in this namespace, with the sysctl changes to undo. The changes are stored in the
// interface's alias:
//
//	gatemesh net/ipv4/ip_forward=0,1 net/ipv6/conf/all/forwarding=0,1
type gatewayLink struct {
	link    netlink.Link
	changes []sysctlChange
}

// gatewayLinks lists the interfaces of all gateways in this namespace, including the caller's.
func gatewayLinks() ([]gatewayLink, error) {
	links, err := dumpAll(netlink.LinkList)
	if err != nil {
		return nil, fmt.Errorf("list interfaces: %w", err)
	}
	var all []gatewayLink
	for _, l := range links {
		if changes, ok := parseAlias(l.Attrs().Alias); ok {
			all = append(all, gatewayLink{l, changes})
		}
	}
	return all, nil
}

// setAlias writes the changes into an interface's alias, where other gateways read them.
func setAlias(link netlink.Link, changes []sysctlChange) error {
	if err := netlink.LinkSetAlias(link, formatAlias(changes)); err != nil {
		return fmt.Errorf("set alias of %s: %w", link.Attrs().Name, err)
	}
	return nil
}

// formatAlias encodes changes as an interface alias, omitting those that do not fit.
func formatAlias(changes []sysctlChange) string {
	alias := aliasPrefix
	for _, c := range changes {
		text, _ := c.MarshalText() // returns no error
		if len(alias)+1+len(text) <= aliasLimit {
			alias += " " + string(text)
		}
	}
	return alias
}

// parseAlias decodes an interface alias, skipping malformed entries. ok reports whether the alias is a gateway's.
func parseAlias(alias string) (changes []sysctlChange, ok bool) {
	words := strings.Fields(alias)
	if len(words) == 0 || words[0] != aliasPrefix {
		return nil, false
	}
	for _, w := range words[1:] {
		var c sysctlChange
		if c.UnmarshalText([]byte(w)) == nil {
			changes = append(changes, c)
		}
	}
	return changes, true
}
