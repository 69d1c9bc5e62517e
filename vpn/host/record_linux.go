package host

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"reflect"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/google/nftables"
	"golang.org/x/sys/unix"

	"gatemesh/internal/atomicfile"
	"gatemesh/vpn/host/nft"
)

const (
	recordLimit = 1 << 20 // maximum file size in bytes; one change takes less than 128
	lockName    = "gatemesh-lock"
	lockTimeout = 30 * time.Second // a process normally holds the lock for about 50 ms
)

// Lock keeps other processes from opening or closing in the calling thread's network namespace. It waits up to timeout
// for the lock.
//
// The lock is a TUN interface named gatemesh-lock, so only a process with CAP_NET_ADMIN can take it; any user could
// take a file lock. The lock works across containers and users, and is released when the process exits.
func Lock(timeout time.Duration) (unlock func(), err error) {
	request, err := unix.NewIfreq(lockName)
	if err != nil {
		return nil, err
	}
	request.SetUint16(unix.IFF_TUN | unix.IFF_NO_PI | unix.IFF_TUN_EXCL)
	f, err := os.OpenFile("/dev/net/tun", os.O_RDWR, 0)
	if err != nil {
		return nil, fmt.Errorf("lock network namespace: %w", err)
	}
	for deadline := time.Now().Add(timeout); ; time.Sleep(5 * time.Millisecond) {
		switch err := unix.IoctlIfreq(int(f.Fd()), unix.TUNSETIFF, request); {
		case err == nil:
			return func() { f.Close() }, nil
		case !errors.Is(err, unix.EBUSY):
			f.Close()
			return nil, fmt.Errorf("lock network namespace: %w", err)
		case time.Now().After(deadline):
			f.Close()
			return nil, fmt.Errorf("lock network namespace: another process holds it (interface %s): %w", lockName, err)
		}
	}
}

// bootID identifies the current boot. A file, or a ruleset that was saved and loaded again, may list the changes of an
// earlier boot.
var bootID = sync.OnceValue(func() string {
	id, _ := ReadSysctl("kernel/random/boot_id") // on error, all boots get the same ID
	return fmt.Sprintf("boot-%.8s", id)
})

// NamespaceID identifies the current boot and the calling thread's network namespace, and can be part of a file name.
// Before Linux 5.14 it holds the namespace's inode number, which the kernel may reuse.
func NamespaceID() string {
	var id uint64
	if fd, err := unix.Socket(unix.AF_INET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0); err == nil {
		id, _ = unix.GetsockoptUint64(fd, unix.SOL_SOCKET, unix.SO_NETNS_COOKIE)
		_ = unix.Close(fd)
	}
	var stat unix.Stat_t
	if id == 0 && unix.Stat("/proc/thread-self/ns/net", &stat) == nil {
		id = stat.Ino
	}
	return fmt.Sprintf("%s-%d", bootID(), id)
}

// record lists what a process has changed on the host, or is about to change.
type record struct {
	Namespace string       `json:"namespace"` // see NamespaceID
	Interface string       `json:"interface"`
	Table     string       `json:"table"`
	Changes   []Change     `json:"changes"`
	Rules     []PolicyRule `json:"rules,omitempty"`    // rules that may exist
	Firewall  bool         `json:"firewall,omitempty"` // the host's firewall may have accept rules
	Unrouted  []Attachment `json:"unrouted,omitempty"` // see State.Unrouted
}

func newRecord(c Config) record {
	return record{Namespace: NamespaceID(), Interface: c.Interface, Table: c.Table, Rules: c.Rules}
}

// writeRecord writes h.record, unless the file has it already.
func (h *Host) writeRecord() error {
	if reflect.DeepEqual(h.written, &h.record) {
		return nil
	}
	h.written = nil
	if err := h.record.write(h.c.Record); err != nil {
		return err
	}
	h.written = new(h.record)
	return nil
}

func (r record) write(path string) error {
	if path == "" {
		return nil
	}
	b, err := json.Marshal(r)
	if err == nil {
		err = atomicfile.Write(path, b)
	}
	if err != nil {
		return fmt.Errorf("record changes to the host: %w", err)
	}
	return nil
}

// readRecord returns the record in a file, or the zero record if there is no file.
func readRecord(path string) (r record, err error) {
	f, err := os.Open(path)
	if errors.Is(err, fs.ErrNotExist) {
		return r, nil
	} else if err != nil {
		return r, err
	}
	defer f.Close()
	b, err := io.ReadAll(io.LimitReader(f, recordLimit+1))
	if err != nil {
		return r, err
	}
	if r, err = decodeRecord(b); err != nil {
		return record{}, fmt.Errorf("%s: %w", path, err)
	}
	return r, nil
}

func decodeRecord(b []byte) (r record, err error) {
	if len(b) > recordLimit {
		return r, fmt.Errorf("larger than %d bytes", recordLimit)
	}
	if err := json.Unmarshal(b, &r); err != nil {
		return r, err
	}
	if len(r.Interface) > 15 || !nft.ValidName(r.Interface) {
		return r, fmt.Errorf("invalid interface name %.40q", r.Interface)
	}
	if slices.Contains(r.Changes, Change{}) { // from a JSON null
		return r, errors.New("empty change of a kernel setting")
	}
	for _, rule := range r.Rules {
		if !rule.isOurs() { // root may clean up with a record that another user can write
			return r, fmt.Errorf("invalid policy rule for routing table %d", rule.Table)
		}
	}
	return r, nil
}

func removeRecord(path string) error {
	if _, err := os.Lstat(path); err != nil {
		return nil
	}
	if err := os.Remove(path); err != nil {
		return fmt.Errorf("remove record of changes: %w", err)
	}
	return nil
}

// leftovers returns what an earlier process may have left, according to the file, the tables and h.c. Its Table is
// empty if there is no sign of such a process. An unreadable file does not prevent a start.
func (h *Host) leftovers() record {
	r, err := readRecord(h.c.Record)
	if err != nil {
		h.c.Log.Warn("record of changes to the host is unreadable: if the last run was killed, forwarding may stay on",
			"error", err)
	}
	if r.Namespace != NamespaceID() || !h.c.shares(r.Table) {
		r = record{}
	}
	tables, _ := readSaved(cmp.Or(h.c.Shared, h.c.Table)) // the kernel may lack nftables
	if _, exists := tables[h.c.Table]; exists && r.Table == "" {
		r.Table = h.c.Table
	}
	// The process is about to replace its table, even if the table comes from a crashed process with another record.
	r.Changes = mergeChanges(r.Changes, slices.Concat(tables[r.Table], tables[h.c.Table]))
	for _, rule := range h.c.Rules {
		rule.Out = "" // as in the file
		if !slices.Contains(r.Rules, rule) {
			r.Rules = append(r.Rules, rule)
		}
	}
	return r
}

// savedChain has no hook and only stores data: the comments of its rules list the changed kernel settings. So the list
// exists for as long as the rules that restrict forwarding.
const savedChain = "saved"

// withSaved returns a copy of t that has the name, and lists the changes.
func withSaved(t nft.Table, name string, changes []Change) nft.Table {
	t.Name = name
	t.Chains = append(slices.Clip(t.Chains), nftables.Chain{Name: savedChain})
	t.Rules = slices.Clip(t.Rules)
	for _, c := range changes {
		// nft could not load a saved ruleset with a quote
		if text, _ := c.MarshalText(); !bytes.Contains(text, []byte(`"`)) {
			t.Rules.Add(savedChain, bootID()+" "+string(text), nft.Counter)
		}
	}
	return t
}

// readSaved returns all tables whose names have the prefix, with the changes that each lists for this boot.
func readSaved(prefix string) (map[string][]Change, error) {
	comments, err := nft.Comments(prefix, savedChain)
	tables := map[string][]Change{}
	for name := range comments {
		tables[name] = parseSaved(comments[name])
	}
	return tables, err
}

func parseSaved(comments []string) (changes []Change) {
	for _, comment := range comments {
		var c Change
		words := strings.Fields(comment)
		if len(words) > 1 && words[0] == bootID() && c.UnmarshalText([]byte(words[1])) == nil {
			changes = append(changes, c)
		}
	}
	return changes
}
