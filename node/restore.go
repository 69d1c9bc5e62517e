package node

import (
	"context"
	"crypto/ed25519"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"net/netip"
	"os"
	"path/filepath"

	"github.com/fxamacker/cbor/v2"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/membership"
	"gatemesh/node/membership/datadir"
	"gatemesh/node/service"
)

// endpointsName is the file in the data directory that holds cluster.Backup.Endpoints, in CBOR.
const endpointsName = "endpoints"

// RestoreInto creates a data directory from a backup that has already been checked. The directory must be empty or missing. The
// result is a new gateway in the backup's cluster, which starts alone and is admitted by the old members once they respond. With
// cfg.Replace it replaces that gateway. On error the directory is left unchanged.
func RestoreInto(ctx context.Context, cfg Config, r io.Reader) (out api.Restored, err error) {
	entries, err := os.ReadDir(cfg.Data)
	switch {
	case err != nil && !errors.Is(err, fs.ErrNotExist):
		return out, unwritable(err)
	case len(entries) > 0:
		return out, api.Hintf("name an empty one with --data; or start the gateway, to merge the backup into its cluster",
			"data directory %s is not empty", cfg.Data)
	}
	missing := err != nil
	n, err := New(cfg)
	if err != nil {
		return out, err // do not clean up: the files may belong to another gateway that has just started
	}
	defer func() {
		if err != nil {
			err = errors.Join(err, clearDir(cfg.Data, missing))
		}
	}()
	ctx, stop := context.WithCancel(cluster.WithActor(ctx, cluster.Actor{Name: "restore"}))
	done := make(chan error, 1)
	go func() { done <- n.store.Run(ctx) }()
	b, err := n.restoreInto(ctx, r)
	if out = service.Summary(b); err == nil {
		err = n.takePlace(ctx, &out)
	}
	if err == nil { // last: the gateway refuses to start without its admission, so a partial restore never runs
		err = n.admitRestored(ctx, b.Cluster)
	}
	stop()
	return out, errors.Join(err, <-done, n.Close())
}

func (n *Node) restoreInto(ctx context.Context, r io.Reader) (cluster.Backup, error) {
	// Mark the restore first, so that a start after a crash does not treat the directory as complete.
	if err := n.dir.Apply(datadir.BeginRestore(n.cfg.Now())); err != nil {
		return cluster.Backup{}, err
	}
	b, err := n.store.Restore(ctx, r)
	if err == nil {
		err = errors.Join(n.store.MarkRestored(ctx), n.saveEndpoints(b.Endpoints))
	}
	return b, err
}

// admitRestored makes the gateway a member of the restored cluster.
func (n *Node) admitRestored(ctx context.Context, id [16]byte) error {
	public, now := n.key.Public().(ed25519.PublicKey), n.cfg.Now()
	err := n.store.Admit(ctx, cluster.Admission{
		Key: public, Name: n.cfg.Name, Sponsor: n.self, At: now, Statement: cluster.SignAdmission(n.key, id, public, now),
	})
	if err != nil {
		return fmt.Errorf("admit restored gateway: %w", err)
	}
	c, ok, err := membership.LoadCluster(n.store, n.self)
	if err == nil && (!ok || c.ID != id) {
		err = errors.New("the backup lacks the cluster's settings")
	}
	return err
}

// clearDir removes the contents of dir and, if missing is set, dir itself.
func clearDir(dir string, missing bool) error {
	if missing {
		return os.RemoveAll(dir)
	}
	entries, err := os.ReadDir(dir)
	for _, e := range entries {
		err = errors.Join(err, os.RemoveAll(filepath.Join(dir, e.Name())))
	}
	return err
}

// takePlace replaces the gateway named by Config.Replace. Without that option it only reports which former gateway ran on this
// host.
func (n *Node) takePlace(ctx context.Context, out *api.Restored) (err error) {
	if n.cfg.Replace != "" {
		out.Replaced, err = membership.Replace(ctx, n.store, n.self, n.cfg.Replace)
		return err
	}
	hostname, _ := os.Hostname() // on error, no former gateway is suggested
	own, _ := net.InterfaceAddrs()
	var addrs []netip.Addr
	for _, a := range own {
		if p, err := netip.ParsePrefix(a.String()); err == nil {
			addrs = append(addrs, p.Addr())
		}
	}
	out.FormerOnHost, err = membership.FormerOnHost(n.store, n.self, hostname, addrs)
	return err
}

func (n *Node) saveEndpoints(all map[cluster.Key]netip.AddrPort) error {
	b, err := cbor.Marshal(all)
	if err == nil && len(all) > 0 {
		err = datadir.WriteFile(filepath.Join(n.cfg.Data, endpointsName), b)
	}
	if err != nil {
		return fmt.Errorf("save the addresses of devices: %w", err)
	}
	return nil
}

// reconnectRestored initiates handshakes with the devices that were connected when the backup was made. If ctx ends first, the next
// start retries.
func (n *Node) reconnectRestored(ctx context.Context) {
	path := filepath.Join(n.cfg.Data, endpointsName)
	var all map[cluster.Key]netip.AddrPort
	b, err := os.ReadFile(path)
	if err == nil {
		err = cbor.Unmarshal(b, &all)
	}
	if err == nil && n.sessions.DialRestored(ctx, all) == nil {
		err = os.Remove(path)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		n.log.Warn("cannot initiate handshakes with the devices in the backup", "err", err)
	}
}
