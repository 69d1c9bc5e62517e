package service

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/membership"
)

// Import implements [api.ImportServer].
func (s *Service) Import(ctx context.Context, q api.Import) (api.ImportPlan, error) {
	r := s.running.Load()
	select {
	case s.adding <- struct{}{}:
		defer func() { <-s.adding }()
	case <-ctx.Done():
		return api.ImportPlan{}, ctx.Err()
	}
	im, plan, err := s.planImport(q)
	if err != nil {
		return plan, err
	}
	if _, kernel := r.Host(); !kernel {
		plan.Userspace = UserspaceReason(s.cfg.Dataplane)
	}
	switch err = s.checkImport(r, &im, q.Server.Port); {
	case q.DryRun && errors.As(err, &plan.Obstacle):
		return plan, nil
	case q.DryRun || err != nil:
		return plan, err
	}
	ctx = context.WithoutCancel(ctx) // a partial import is useless
	capacity := plan.Capacity
	if s.membership.Self().Capacity != membership.DefaultCapacity {
		capacity = 0
	}
	return plan, s.install(ctx, &im, q.Server.Public, plan.NoNAT, capacity)
}

// ImportAtStart is Import for a gateway that is not running yet. The caller must have checked the host.
func (s *Service) ImportAtStart(ctx context.Context, server api.WireGuardServer) error {
	im, plan, err := s.planImport(api.Import{Server: server})
	if err == nil {
		err = s.store.CheckImport(&im)
	}
	if err != nil {
		return importError(err)
	}
	return s.install(ctx, &im, server.Public, plan.NoNAT, 0)
}

// UserspaceReason explains why a gateway uses the userspace data plane, given its configured data plane.
func UserspaceReason(configured string) string {
	if configured == "userspace" {
		return "it has --dataplane userspace"
	}
	return "the TUN data plane needs Linux and root"
}

func (s *Service) planImport(q api.Import) (cluster.Import, api.ImportPlan, error) {
	pool, err := s.store.Pool()
	if err != nil {
		return cluster.Import{}, api.ImportPlan{}, err
	}
	im, plan, err := PlanImport(q, pool)
	if err != nil {
		return im, plan, err
	}
	d, err := s.store.DefaultsAfterImport()
	if !d.Unset() {
		plan.Warnings = append(plan.Warnings, fmt.Sprintf("this cluster keeps its rules and its defaults (between devices: %s; networks: %s): "+
			"other hosts connect to clients only from a routed network or by a rule, and the gateways' mesh and admin ports are closed to clients",
			d.Devices, d.Networks))
	}
	return im, plan, err
}

// checkImport returns an error if the running cluster cannot import a server now.
func (s *Service) checkImport(r *Running, im *cluster.Import, port uint16) error {
	last, err := s.store.ImportState()
	if err != nil {
		return err
	}
	if last == (cluster.ImportState{PublicKey: im.PublicKey, Done: true}) && s.store.CountDevices() > 0 {
		return api.Errorf(api.Exists, "`gatemesh device list` shows its clients, and `gatemesh device add` adds further ones",
			"this server has been imported already")
	}
	if err := s.store.CheckImport(im); err != nil {
		return importError(err)
	}
	offline, err := s.offlineMembers(r.Mesh.Members())
	if err != nil {
		return err
	}
	if len(offline) > 0 {
		return api.Errorf(api.Unavailable, "wait for them, or run `gatemesh gateway remove NAME`",
			"gateways that are offline may have devices: %s", nameFew(offline))
	}
	return r.CheckImport(port, im.Pool)
}

// install writes an import. This gateway takes the server's place, so it routes what the server routed, and gets its public address,
// unless it has one. With a capacity of 0 the gateway keeps its own.
func (s *Service) install(ctx context.Context, im *cluster.Import, public string, noNAT []netip.Prefix, capacity int) error {
	if _, valid := parseEndpoint(public); !valid || s.cfg.KnowsPublic {
		public = ""
	}
	if public != "" || len(noNAT) > 0 || capacity > 0 {
		im.Gateway = func(g *cluster.Gateway) {
			g.Public, g.Capacity = cmp.Or(public, g.Public), cmp.Or(capacity, g.Capacity)
			if len(noNAT) > 0 {
				g.NoNAT = noNAT
			}
		}
	}
	if err := s.store.Import(ctx, im); err != nil {
		return importError(err)
	}
	s.log.Info("server imported", "devices", len(im.Devices), "pool", im.Pool.All(), "no_nat", noNAT)
	return nil
}

// importError converts a store error to an API error.
func importError(err error) error {
	const newCluster = "import into a new cluster: `gatemesh up --import PATH --data DIR`, with an empty DIR"
	var devices *cluster.HasDevicesError
	var full *cluster.ReadOnlyError
	switch {
	case errors.As(err, &full): // replace its hint, which says that writing resumes automatically
		return api.Errorf(api.Unavailable, "free space on the volume of the data directory, then repeat the import", "%v", err)
	case errors.As(err, &devices):
		return api.Errorf(api.Exists, "remove them first, or "+newCluster, "%v", err)
	case errors.Is(err, cluster.ErrRetiredKey):
		return api.Errorf(api.Invalid, newCluster, "%v", err)
	case errors.Is(err, cluster.ErrDevicesChanged):
		return api.Errorf(api.Unavailable, "remove the devices that were added during the import, and repeat it", "%v", err)
	}
	return err
}

// checkImported reports an unfinished import.
func (s *Service) checkImported() []api.Check {
	last, err := s.store.ImportState()
	switch {
	case err != nil:
		return []api.Check{{Name: "import", Result: api.Fail, Text: err.Error()}}
	case last.Done || last == cluster.ImportState{}:
		return nil
	}
	return []api.Check{{
		Name: "import", Result: api.Fail, Text: "the import of a server has not finished, so its clients reach nothing",
		Hint: "if it was interrupted, run `gatemesh import` with the same server again",
	}}
}
