package node

import (
	"context"
	"crypto/ed25519"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/datadir"
	"gatemesh/node/membership"
	"gatemesh/node/service"
)

// CheckOffline checks what can be seen of a gateway that does not run: its data directory, its ports and its host.
func CheckOffline(cfg Config) ([]api.Check, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	all := []api.Check{service.CheckDirectory(cfg.Data)}
	if e, ok := errors.AsType[*api.Error](checkData(cfg.Data)); ok && all[0].Result == api.OK {
		all[0].Result, all[0].Text, all[0].Hint = api.Fail, e.Message, e.Hint
	}
	if free, total, err := cluster.MeasureDisk(existingParent(cfg.Data)); err == nil {
		c := api.Check{Name: "disk", Result: api.OK, Text: fmt.Sprintf("%d MB free", free/1e6)}
		if needed := cluster.MinFreeDisk(total); free < needed {
			c.Result, c.Hint = api.Fail, "free space on the volume of "+cfg.Data
			c.Text += fmt.Sprintf(", %d MB needed", needed/1e6)
		}
		all = append(all, c)
	}
	port, _ := cfg.listenPort(DefaultPort) // was validated
	c := api.Check{
		Name: "ports", Result: api.OK,
		Text: fmt.Sprintf(":%d (UDP, devices) and %s (TCP and UDP, gateways) are free", port, cfg.Mesh),
	}
	if err := probePorts(&cfg, port); err != nil {
		c.Result, c.Text = api.Fail, err.Error()
		var known *api.Error
		if errors.As(err, &known) {
			c.Hint = known.Hint
		}
	}
	return append(append(all, c), service.CheckHost(cfg.triesTUN(), cfg.OpenFirewall)...), nil
}

// existingParent returns a directory, or the nearest one above it that exists.
func existingParent(dir string) string {
	for {
		if _, err := os.Stat(dir); err == nil || filepath.Dir(dir) == dir {
			return dir
		}
		dir = filepath.Dir(dir)
	}
}

// Compatibility returns the protocol versions that this program speaks, such as "2-3", and the newest data format that
// it understands.
func Compatibility() (protocol string, format int) { return service.Compatibility() }

// CheckBackup reads a backup to its end and returns what is in it.
func CheckBackup(r io.Reader) (api.Restored, error) { return service.CheckBackup(r) }

// ExplainBackup adds a hint to an error of [CheckBackup].
func ExplainBackup(err error) error { return service.ExplainBackup(err) }

// RestoreInto makes a data directory from a backup that was checked before. The directory must be empty or missing. It
// becomes that of a new gateway in the backup's cluster, which starts alone and is admitted by the old members as soon
// as they answer. After an error the directory is as it was.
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
	stop()
	return service.Summary(b), errors.Join(err, <-done, n.Close())
}

func (n *Node) restoreInto(ctx context.Context, r io.Reader) (cluster.Backup, error) {
	now := n.cfg.Now()
	// First: after a crash the next start must not take the directory for complete.
	if err := n.dir.Apply(datadir.BeginRestore(now)); err != nil {
		return cluster.Backup{}, err
	}
	b, err := n.store.Restore(ctx, r)
	if err == nil {
		err = n.store.MarkRestored(ctx)
	}
	if err != nil {
		return b, err
	}
	public := n.key.Public().(ed25519.PublicKey)
	err = n.store.Admit(ctx, cluster.Admission{
		Key: public, Name: n.cfg.Name, Sponsor: n.self, At: now, Statement: cluster.SignAdmission(n.key, b.Cluster, public, now),
	})
	if err != nil {
		return b, fmt.Errorf("admit restored gateway: %w", err)
	}
	c, ok, err := membership.LoadCluster(n.store, n.self)
	if err == nil && (!ok || c.ID != b.Cluster) {
		err = errors.New("the backup lacks the cluster's settings")
	}
	return b, err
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
