package node

import (
	"cmp"
	"crypto/ed25519"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/membership"
	"gatemesh/node/membership/datadir"
)

// open opens the data directory, and carries out a reset that was scheduled before the last stop.
func (n *Node) open() (err error) {
	if err := checkData(n.cfg.Data); err != nil {
		return err
	}
	if err := checkOwner(n.cfg.Data, serviceUser); err != nil {
		return err
	}
	if err := datadir.Create(n.cfg.Data); err != nil {
		return unwritable(err)
	}
	if err := n.openStore(); err != nil {
		return err
	}
	if n.dir, err = datadir.Open(n.cfg.Data); err != nil {
		return err
	}
	if n.cfg.ForgetEviction {
		if err := n.dir.Apply(datadir.ForgetEviction); err != nil {
			return unwritable(err)
		}
	}
	if err := n.resetRemovedEphemeral(); err != nil {
		return err
	}
	if n.dir.State().Reset == nil {
		return nil
	}
	if err := n.store.Close(); err != nil {
		return fmt.Errorf("close store: %w", err)
	}
	if err := n.dir.FinishReset(); err != nil {
		return unwritable(err)
	}
	return n.openStore()
}

// resetRemovedEphemeral schedules a reset if this ephemeral gateway was removed while it was down, so that it starts as a new
// gateway.
func (n *Node) resetRemovedEphemeral() error {
	state := n.dir.State()
	if !n.cfg.Ephemeral || state.Reset != nil {
		return nil
	}
	removals, err := n.store.Removals()
	if err != nil {
		return fmt.Errorf("read removals: %w", err)
	}
	if _, stored := removals[n.self]; !stored && (state.Eviction == nil || !state.Eviction.Removed) {
		return nil
	}
	seed, _ := datadir.NewSeed()
	saved := n.dir.SavedName(n.cfg.Now())
	if err := n.dir.Apply(datadir.BeginReset(datadir.Reset{Saved: saved, Seed: seed})); err != nil {
		return unwritable(err)
	}
	n.log.Warn("this ephemeral gateway was removed from its cluster; it joins as a new gateway", "saved", saved)
	return nil
}

// checkData returns an error with a hint if this version cannot use the data directory. It changes nothing.
func checkData(dir string) error {
	var path *fs.PathError
	switch err := datadir.Check(dir); {
	case err == nil:
		return nil
	case errors.Is(err, datadir.ErrOlderBuild):
		return api.Hintf("nothing was changed; move the directory away, or name an empty one with --data",
			"data directory %s was %w", dir, err)
	case errors.Is(err, datadir.ErrNewerVersion):
		return api.Hintf("use the gatemesh that wrote it, or a newer one", "data directory %s: %w", dir, err)
	case errors.As(err, &path):
		return unwritable(err)
	default:
		return api.Hintf(damageHint, "data directory %s: %w", dir, err)
	}
}

// serviceUser is the user in the systemd unit.
const serviceUser = "gatemesh"

const damageHint = "nothing was changed; put back a backup, or move the directory away and start with an empty one " +
	"and --key or --join: the other gateways have the rest"

// openStore loads the gateway's identity key and opens the store.
func (n *Node) openStore() (err error) {
	cfg := &n.cfg
	n.key, err = datadir.Identity(cfg.Data)
	var path *fs.PathError
	if errors.As(err, &path) {
		return unwritable(err)
	} else if err != nil {
		return err
	}
	store := filepath.Join(cfg.Data, datadir.StoreDir) // mode 0700 protects the files in it, whatever their modes
	if err := errors.Join(os.MkdirAll(store, 0o700), os.Chmod(store, 0o700)); err != nil {
		return unwritable(err)
	}
	n.self = cluster.NodeOf(n.key.Public().(ed25519.PublicKey))
	n.store, err = cluster.Open(cluster.Config{
		Dir: store, Node: n.self, Now: cfg.Now, Disk: cfg.Disk, Log: n.log.With("component", "cluster"),
	})
	if err != nil {
		return n.explainStore(err)
	}
	n.onClose("store", n.store.Close)
	name := cmp.Or(cfg.Name, membership.Hostname())
	if err := datadir.WriteLockInfo(cfg.Data, name); err != nil && !n.store.Room().ReadOnly {
		return unwritable(err)
	}
	return nil
}

// explainStore adds a hint to an error from opening the store.
func (n *Node) explainStore(err error) error {
	var format *cluster.FormatError
	var inUse *cluster.InUseError
	var full *cluster.ReadOnlyError
	var damage *cluster.DamageError
	var path *fs.PathError
	switch {
	case errors.As(err, &full):
		return api.Hintf(fmt.Sprintf("free space on the volume of %s, then start again", n.cfg.Data), "%w", err)
	case errors.As(err, &inUse):
		return api.Hintf("stop it first, or use another --data directory",
			"data directory %s is in use by %s", n.cfg.Data, datadir.LockInfo(n.cfg.Data))
	case errors.As(err, &format):
		return api.Hintf("use the gatemesh that wrote it, or a newer one", "%w", err)
	case errors.Is(err, fs.ErrPermission):
		return unwritable(err)
	case errors.As(err, &damage):
		return api.Hintf(damageHint, "%w", err)
	case errors.As(err, &path):
		return unwritable(err)
	}
	return fmt.Errorf("open store in %s: %w", n.cfg.Data, err)
}

func unwritable(err error) error {
	return api.Hintf("use --data with a directory that this user may write", "data directory: %w", err)
}
