package bench

import (
	"cmp"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"math"
	"regexp"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/node/api"
	"gatemesh/node/loop"
	"gatemesh/vpn/client"
)

const (
	tag = "gatemesh-bench" // set on the devices of every run
	// life is the lifetime of a run's devices, in case the run is killed. Their private keys die with the run, so there is no
	// hurry, and a shorter lifetime would trigger the alert for devices that expire soon.
	life = api.ExpiryWarning + 24*time.Hour

	perBatch = 1000
	removers = 32
	retryGap = 200 * time.Millisecond
)

// retryFor is how long cleanup is retried without progress; the cluster may be restarting. Tests shorten it.
var retryFor = 10 * time.Second

var errListed = errors.New("the cluster still lists them")

// file is a device's configuration and key pair.
type file struct {
	api.Enrolment
	key client.KeyPair
}

// enrol adds the run's devices, and returns when all gateways know them.
func (r *run) enrol(ctx context.Context) (files []file, err error) {
	var added atomic.Int64
	r.Progress.show(func() string { return fmt.Sprintf("adding devices: %d of %d", added.Load(), r.Devices) })
	all := api.DeviceBatch{File: r.File, Details: api.Details{
		Tags: []string{tag}, Note: new("added by `gatemesh bench`"), Expires: new(time.Now().Add(life).UTC().Format(time.RFC3339)),
	}}
	keys := make([]client.KeyPair, r.Devices)
	if err := inParallel(ctx, len(keys), func(i int) error { keys[i] = client.NewKeyPair(); return nil }); err != nil {
		return nil, err
	}
	for i, k := range keys {
		all.Devices = append(all.Devices, api.BatchDevice{
			Where: count(r.Devices, "device"), Name: fmt.Sprintf("%s-%d", r.name, i+1), PublicKey: base64.StdEncoding.EncodeToString(k.Public[:]),
		})
	}
	if r.cluster.own == nil {
		if _, err := r.plan(ctx, all); err != nil { // detects a pool that is too small before anything is added
			return nil, err
		}
		r.Progress.say("this run is called %s; if it is killed, remove its devices with: %s", r.name, r.cleanCommand())
	}
	for some := range slices.Chunk(all.Devices, perBatch) {
		plan, err := r.add(ctx, api.DeviceBatch{Devices: some, Details: all.Details, File: all.File})
		if err != nil {
			return nil, err
		}
		for i := range some {
			files = append(files, file{plan.Enrolment(i), keys[len(files)]})
		}
		added.Store(int64(len(files)))
	}
	_ = r.api.awaitCopies(ctx) // operators may not query this; a gateway may then refuse a first handshake
	return files, ctx.Err()
}

// plan validates a batch at the first gateway, so the configurations name that gateway, as with `gatemesh device add`.
func (r *run) plan(ctx context.Context, b api.DeviceBatch) (plan api.DevicePlan, err error) {
	err = r.api.askAt(ctx, 0, time.Minute, func(ctx context.Context, s *api.Client) (err error) {
		plan, err = api.PlanDevices.Call(ctx, s, "", b)
		return err
	})
	if err == nil && (len(plan.Batch.Devices) != len(b.Devices) || len(plan.Backups) != len(b.Devices)) {
		err = fmt.Errorf("the gateway has planned %d devices instead of %d", len(plan.Batch.Devices), len(b.Devices))
	}
	return plan, err
}

// add adds a batch of devices. Cancelling ctx does not abort a request in flight, since the gateway might keep adding devices
// after the cleanup has listed them.
func (r *run) add(ctx context.Context, b api.DeviceBatch) (api.DevicePlan, error) {
	plan, err := r.plan(ctx, b)
	if err != nil {
		return plan, err
	}
	for _, d := range b.Devices {
		r.ids = append(r.ids, d.PublicKey)
	}
	err = r.api.askAt(context.WithoutCancel(ctx), 0, time.Minute, func(ctx context.Context, s *api.Client) error {
		return api.AddDevices.Do(ctx, s, "", plan.Batch)
	})
	r.unsure = err != nil && refusal(err) == ""
	return plan, err
}

func (r *run) cleanCommand() string { return r.Command + " bench clean " + r.name }

// cleanUp removes the devices that the run has or may have added. It identifies them by their keys, which are unique to the run.
func (r *run) cleanUp(ctx context.Context) error {
	if r.cluster.own != nil || len(r.ids) == 0 {
		return nil
	}
	ours := map[string]bool{}
	for _, id := range r.ids {
		ours[id] = true
	}
	removed, err := r.remove(ctx, func(d api.Device) bool { return ours[d.ID] })
	switch {
	case err != nil:
		return api.Hintf("remove them with `"+r.cleanCommand()+"`", "%w", err)
	case r.unsure || r.cluster.current.Load() != 0 && removed < len(r.ids):
		return api.Hintf("when it is back, remove them with `"+r.cleanCommand()+"`",
			"gateway %s stopped responding, and may have devices of this run that the others lack", r.cluster.servers[0].gateway)
	}
	r.Progress.say("removed %s", count(removed, "device"))
	return nil
}

// IsRun reports whether name is a valid name for a run.
func IsRun(name string) bool { return regexp.MustCompile(`^bench-[a-z2-7]{6}$`).MatchString(name) }

// Clean removes the devices that a run has left behind, identified by name and tag, and returns their number.
func Clean(ctx context.Context, c *Cluster, name string, progress *Progress) (int, error) {
	defer progress.show(nil)
	r := &run{Config: Config{Progress: progress}, name: name, cluster: c, api: c.newCaller()}
	defer r.api.close()
	named := regexp.MustCompile(`^` + regexp.QuoteMeta(name) + `-[0-9]+$`)
	return r.remove(ctx, func(d api.Device) bool { return named.MatchString(d.Name) && slices.Contains(d.Tags, tag) })
}

// remove removes the devices in r.ids, and then the run's devices that match, until the cluster lists none. It must repeat
// because a gateway may die before it has replicated a removal.
func (r *run) remove(ctx context.Context, match func(api.Device) bool) (int, error) {
	var removed atomic.Int64
	r.Progress.show(func() string { return fmt.Sprintf("removing devices: %d so far", removed.Load()) })
	ids, most := r.ids, len(r.ids)
	var advanced time.Time
	for fewest, done := math.MaxInt, -1; ; {
		failure := r.cluster.removeEach(ctx, ids, &removed)
		if failure == nil && len(ids) > 0 {
			_ = r.api.awaitCopies(ctx) // operators may not query this; if the gateway has died, another one is listed next
		}
		listed, err := r.api.devices(ctx, r.name)
		if err == nil {
			ids = nil
			for _, d := range listed {
				if match(d) {
					ids = append(ids, d.ID)
				}
			}
			if len(ids) == 0 {
				return int(removed.Load()), nil
			}
			if len(ids) < fewest {
				advanced, fewest = time.Now(), len(ids)
			}
		}
		// Removals beyond the number of devices are repeats that did not persist, so they are not progress.
		most = max(most, len(ids))
		if n := min(int(removed.Load()), most); n > done {
			advanced, done = time.Now(), n
		}
		if denied(cmp.Or(failure, err)) || time.Since(advanced) > retryFor || loop.Sleep(ctx, retryGap) != nil {
			return int(removed.Load()), fmt.Errorf("up to %s of %s could not be removed: %w", count(len(ids), "device"), r.name,
				cmp.Or(failure, err, ctx.Err(), errListed))
		}
	}
}

// removeEach removes devices concurrently. It stops at the first failure, since further requests would most likely time out too.
func (c *Cluster) removeEach(ctx context.Context, ids []string, removed *atomic.Int64) error {
	var next atomic.Int64
	var failed atomic.Bool
	var g errgroup.Group
	for range min(removers, len(ids)) {
		g.Go(func() error {
			caller := c.newCaller()
			defer caller.close()
			for i := int(next.Add(1)) - 1; i < len(ids) && !failed.Load(); i = int(next.Add(1)) - 1 {
				err := caller.ask(ctx, slowAnswer, func(ctx context.Context, s *api.Client) error { return api.RemoveDevice.Do(ctx, s, ids[i], nil) })
				if err == nil {
					removed.Add(1)
				} else if refusal(err) != api.NotFound {
					failed.Store(true)
					return err
				}
			}
			return nil
		})
	}
	return g.Wait()
}
