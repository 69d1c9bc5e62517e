package service

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"slices"

	"golang.org/x/sync/errgroup"

	"gatemesh/node/api"
	"gatemesh/node/membership/datadir"
	"gatemesh/node/session"
)

// Doctor implements [api.Doctor].
func (s *Service) Doctor(ctx context.Context) ([]api.Check, error) {
	r := s.running.Load()
	all := []api.Check{CheckDirectory(s.cfg.Data), s.checkDisk(), s.checkDataplane(r)}
	all = append(all, r.DNS.Probe(ctx)...) // first, because it detects loops
	var paths []api.Check
	var probes errgroup.Group
	probes.Go(func() error { paths = r.Paths.Probe(ctx); return nil })
	seen, lan := s.checkLAN(ctx)
	_ = probes.Wait() // no error is returned
	all = slices.Concat(all, s.passiveChecks(r), paths, s.checkNetworkConflicts())
	all = append(all, s.checkGateways(r, seen)...)
	all = append(all, s.checkReach(ctx, r)...)
	all = append(all, s.checkBalancer()...)
	all = append(all, s.checkProxies(r)...)
	all = append(all, s.checkTrunks(r)...)
	all = append(all, s.checkPolicy(ctx)...)
	all = append(all, s.checkVersions(), s.checkReplicas(r))
	if receivers, err := r.Alerts.Receivers(); err == nil && len(receivers) == 0 {
		all = append(all, api.Check{Name: "alerts", Result: api.OK, Text: "no alert receiver is configured; add one with `gatemesh alert receiver add`"})
	}
	if endpoint := s.privateEndpoint(); endpoint != "" {
		all = append(all, api.PrivateEndpointCheck(endpoint, s.cfg.Container))
	}
	all = append(all, lan...)
	return append(all, checkMTU(r.Mesh.Addrs().Local.Addr(), r.MTU)...), nil
}

// passiveChecks returns the checks that send no probes, and so are cheap enough for Status.
func (s *Service) passiveChecks(r *Running) []api.Check {
	return append(s.gatewayChecks(r), s.clusterChecks()...)
}

// clusterChecks returns the passive checks whose result is the same on all gateways.
func (s *Service) clusterChecks() []api.Check {
	return slices.Concat(s.checkWireGuardKeys(), s.lightClusterChecks(), s.checkDependents(), s.checkStranded())
}

// lightClusterChecks returns the cluster checks that do not scan all devices in the store.
func (s *Service) lightClusterChecks() []api.Check {
	return slices.Concat(s.checkImported(), s.membership.CheckReverted(), s.checkDevices(), s.checkBranches(), s.checkRules(),
		s.checkSuspended(), s.cfg.Access.CheckAPITokenMakers())
}

// gatewayChecks returns the passive checks that are specific to this gateway.
func (s *Service) gatewayChecks(r *Running) []api.Check {
	all := []api.Check{s.membership.CheckAddress(), r.PoolState(), s.checkClocks(r)}
	all = slices.Concat(all, r.Uplink.Check(), r.Paths.Check())
	all = append(all, s.checkNetworks(r)...)
	all = append(all, s.checkNoNAT(r)...)
	all = append(all, s.cfg.Access.CheckDirectories()...)
	all = append(all, r.Alerts.Checks()...)
	if s.sessions.Has(session.Isolated) {
		all = append(all, api.Check{
			Name: "network", Result: api.Fail,
			Text: "this gateway is isolated: other gateways are unreachable and no device traffic arrives; it leaves the devices to the others",
			Hint: "check this host's cable, switch and firewall; the gateway resumes automatically",
		})
	}
	return slices.Concat(all, hostChecks(r), s.checkRelays(r), s.checkVirtual(), r.CheckRestart(), r.CheckAdmin(), r.DNS.Check(),
		r.CheckDevicePort(), s.cfg.History.Check(), s.checkHostNames())
}

// CheckDirectory checks that other users of the host cannot read the secrets in a data directory. dir need not exist.
func CheckDirectory(dir string) api.Check {
	c := api.Check{Name: "data", Result: api.OK, Text: "only this user can read the secrets in " + dir}
	if runtime.GOOS == "windows" {
		c.Text = dir
		return c
	}
	if _, err := os.Stat(dir); errors.Is(err, os.ErrNotExist) {
		c.Text = dir + " will be created"
		return c
	}
	for _, name := range []string{datadir.IdentityFile, datadir.StoreDir, "."} {
		path := filepath.Join(dir, name)
		info, err := os.Stat(path)
		switch {
		case errors.Is(err, os.ErrNotExist):
		case err != nil:
			return api.Check{Name: c.Name, Result: api.Fail, Text: err.Error(), Hint: "run this as the gateway's user"}
		case name == "." && info.Mode().Perm()&0o022 != 0:
			return api.Check{
				Name: c.Name, Result: api.Fail, Text: fmt.Sprintf("others may write to %s (mode %#o)", path, info.Mode().Perm()),
				Hint: "chmod 700 " + path,
			}
		case name != "." && info.Mode().Perm()&0o077 != 0:
			return api.Check{
				Name: c.Name, Result: api.Fail, Text: fmt.Sprintf("others may read %s (mode %#o)", path, info.Mode().Perm()),
				Hint: "chmod go= " + path,
			}
		}
	}
	return c
}

func (s *Service) checkDisk() api.Check {
	d := s.disk()
	switch {
	case d.ReadOnly:
		effect := "changes are refused"
		if s.store.Outdated() {
			effect += ", and no devices are served: the other gateways have changed more than fits into memory"
		}
		return api.Check{
			Name: "disk", Result: api.Fail,
			Text: fmt.Sprintf("nearly full: %d MB free, %d MB needed; %s", d.Free/1e6, (d.Needed+1e6-1)/1e6, effect),
			Hint: "free space on the volume of " + s.cfg.Data,
		}
	case d.Free == 0:
		return api.Check{Name: "disk", Result: api.OK, Text: "changes are accepted"}
	}
	return api.Check{Name: "disk", Result: api.OK, Text: fmt.Sprintf("%d MB free", d.Free/1e6)}
}

// checkDataplane reports whether this gateway serves devices.
func (s *Service) checkDataplane(r *Running) api.Check {
	c := api.Check{
		Name: "ports", Result: api.OK,
		Text: fmt.Sprintf("UDP %d serves devices (%s), %s serves gateways", r.Engine.Port(), r.Dataplane, r.Mesh.Addr()),
	}
	switch {
	case s.sessions.Has(session.DataplaneDown):
		c.Result, c.Text, c.Hint = api.Fail, "the data plane failed; no devices are served",
			"the gateway's log says why; it retries by itself"
	case s.sessions.Has(session.HostBroken | session.Isolated | session.UplinkDown | session.Outdated): // the ports are open; other checks report these
	case !s.sessions.Ready():
		c.Result, c.Text, c.Hint = api.Warn, "the gateway is starting and serves no devices yet", "wait a moment"
	case s.sessions.Has(session.Draining):
		c.Result, c.Text, c.Hint = api.Warn, "the gateway is drained and serves no devices",
			"`gatemesh drain --undo` lets it serve devices again"
	}
	return c
}
