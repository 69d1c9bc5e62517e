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

// endpointsName is the file in the data directory that has cluster.Backup.Endpoints, in CBOR.
const endpointsName = "endpoints"

// RestoreInto makes a data directory from a backup that was checked before. The directory must be empty or missing. It
// becomes that of a new gateway in the backup's cluster, which starts alone and is admitted by the old members as soon
// as they answer. With cfg.Replace it takes the place of that gateway. After an error the directory is as it was.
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
		return out, err // the files in the directory may be of another gateway that started just now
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
	if err == nil { // last: without its admission the gateway refuses to start, so a crash leaves no half of a restore
		err = n.admitRestored(ctx, b.Cluster)
	}
	stop()
	return out, errors.Join(err, <-done, n.Close())
}

func (n *Node) restoreInto(ctx context.Context, r io.Reader) (cluster.Backup, error) {
	// First: after a crash the next start must not take the directory for complete.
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

// clearDir removes the contents of a directory, and the directory itself if it is to be missing.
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

// takePlace replaces the gateway that Config.Replace names, or else finds the one that ran on this host.
func (n *Node) takePlace(ctx context.Context, out *api.Restored) (err error) {
	if n.cfg.Replace != "" {
		out.Replaced, err = membership.Replace(ctx, n.store, n.self, n.cfg.Replace)
		return err
	}
	hostname, _ := os.Hostname() // without name or addresses nothing is proposed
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

// callRestored calls the devices that were connected when the backup was made. If ctx ends first, the next start calls again.
func (n *Node) callRestored(ctx context.Context) {
	path := filepath.Join(n.cfg.Data, endpointsName)
	var all map[cluster.Key]netip.AddrPort
	b, err := os.ReadFile(path)
	if err == nil {
		err = cbor.Unmarshal(b, &all)
	}
	if err == nil && n.sessions.CallRestored(ctx, all) == nil {
		err = os.Remove(path)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		n.log.Warn("cannot call the devices of the backup", "err", err)
	}
}
