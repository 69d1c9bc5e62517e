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
	tag = "gatemesh-bench" // of the devices of all runs
	// life is when the devices of a run that was killed expire. Their keys have died with it, so there is no hurry, and
	// an earlier date would raise the alert that devices expire soon.
	life = api.ExpiryWarning + 24*time.Hour

	perBatch = 1000
	removers = 32
	retryGap = 200 * time.Millisecond
)

// retryFor is how long a cluster may fail to undo anything; it may be restarting. Tests shorten it.
var retryFor = 10 * time.Second

var errListed = errors.New("the cluster still lists them")

// file is what a device needs to connect.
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
		if _, err := r.plan(ctx, all); err != nil { // a pool that is too small is found before anything is added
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
	_ = r.api.awaitCopies(ctx) // an operator may not ask; then a gateway may refuse a first handshake
	return files, ctx.Err()
}

// plan checks a batch at the first gateway, which the files so name, as those of `gatemesh device add` do.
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

// add adds a batch. Once the request is under way, the end of ctx does not cancel it: the gateway might go on adding
// devices after they were looked for to be removed.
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

// cleanUp removes the devices that the run has added, or may have. It knows them by their keys, which nobody else has.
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
			"gateway %s fell silent, and may have devices of this run that the others lack", r.cluster.servers[0].gateway)
	}
	r.Progress.say("removed %s", count(removed, "device"))
	return nil
}

// IsRun reports whether a run may have that name.
func IsRun(name string) bool { return regexp.MustCompile(`^bench-[a-z2-7]{6}$`).MatchString(name) }

// Clean removes the devices that a run has left behind, and returns how many. It knows them by name and tag.
func Clean(ctx context.Context, c *Cluster, name string, progress *Progress) (int, error) {
	defer progress.show(nil)
	r := &run{Config: Config{Progress: progress}, name: name, cluster: c, api: c.newCaller()}
	defer r.api.close()
	named := regexp.MustCompile(`^` + regexp.QuoteMeta(name) + `-[0-9]+$`)
	return r.remove(ctx, func(d api.Device) bool { return named.MatchString(d.Name) && slices.Contains(d.Tags, tag) })
}

// remove removes the devices of r.ids, and then those of the run that match, until the cluster lists none: a gateway may
// die before it has passed a removal on.
func (r *run) remove(ctx context.Context, match func(api.Device) bool) (int, error) {
	var removed atomic.Int64
	r.Progress.show(func() string { return fmt.Sprintf("removing devices: %d so far", removed.Load()) })
	ids, most := r.ids, len(r.ids)
	var advanced time.Time
	for fewest, done := math.MaxInt, -1; ; {
		failure := r.cluster.removeEach(ctx, ids, &removed)
		if failure == nil && len(ids) > 0 {
			_ = r.api.awaitCopies(ctx) // an operator may not ask; if the gateway has died, the list is another's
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
		// Removals beyond the number of devices are repeated ones, which do not hold.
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

// removeEach stops at the first failure, since the next request would most likely wait as long in vain.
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
