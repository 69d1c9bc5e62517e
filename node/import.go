package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"strconv"
	"time"

	"gatemesh/cluster"
	"gatemesh/internal/loop"
	"gatemesh/node/api"
	"gatemesh/node/internal/problem"
	"gatemesh/node/internal/service"
	"gatemesh/vpn/kernel"
	"gatemesh/vpn/tun"
)

// ErrRestart is returned by [Node.Run] if the gateway must be started again with the same flags.
var ErrRestart = errors.New("an import has changed the port or the MTU, or a copy replaces its original")

const hintStopServer = "nothing was imported; first stop the old server for good, as with `systemctl disable --now wg-quick@INTERFACE`"

// setup holds the parameters that can only change with a restart.
type setup struct {
	port uint16 // UDP port for devices; 0 means any port
	mtu  int    // bytes
}

// readSetup returns the setup that the gateway would use if it started now. An invalid setting is replaced with its default. The
// store may hold invalid settings, because replication does not validate them.
func (n *Node) readSetup() (s setup) {
	number := func(name string, fallback int) int {
		text := n.store.AdminSetting(name)
		if known, _ := cluster.FindAdminSetting(name); text != "" && known.Check(text) == nil {
			fallback, _ = strconv.Atoi(text)
		}
		return fallback
	}
	s.mtu = number(cluster.SettingGatewayMTU, tun.DefaultMTU)
	s.port, _ = n.cfg.listenPort(uint16(number(cluster.SettingGatewayPort, DefaultPort)))
	return s
}

// PlanImport returns the plan for importing server into a gateway with this configuration. It changes nothing.
func PlanImport(cfg Config, server api.WireGuardServer) (api.ImportPlan, error) {
	if err := cfg.Validate(); err != nil {
		return api.ImportPlan{}, err
	}
	_, plan, err := service.PlanImport(api.Import{Server: server, DryRun: true}, defaultPool())
	if !cfg.triesTUN() {
		plan.Userspace = service.UserspaceReason(cfg.Dataplane)
	} else if why := kernel.Available(); why != nil {
		plan.Userspace = why.Error()
	}
	plan.Obstacle = checkServerPort(&cfg, server.Port, 0)
	return plan, err
}

func defaultPool() cluster.Pool { return cluster.Pool{}.With(netip.MustParsePrefix(DefaultPool)) }

// importIsDue reports whether Config.Import is still pending. A systemd unit passes --import at every start, and repeating the
// import would restore devices that were removed since.
func (n *Node) importIsDue() bool {
	if n.cfg.Import == nil || n.dir.State().Adopted != "" {
		return false
	}
	last := n.store.ImportState()
	return !last.Done || cluster.KeyString(last.PublicKey) != n.cfg.Import.PublicKey
}

// prepareImport returns the setup as far as it is known before joining. It rejects an import that conflicts with this host,
// before any cluster is created.
func (n *Node) prepareImport() (setup, error) {
	s := n.readSetup()
	if !n.importIsDue() {
		return s, nil
	}
	pool, _ := service.FitPool(n.cfg.Import, defaultPool())
	s.port = cmp.Or(n.cfg.Import.Port, s.port)
	return s, n.checkImport(n.cfg.Import.Port, pool, 0)
}

// checkImport returns an error if this gateway cannot replace the imported WireGuard server. The gateway must be able to listen on
// the server's port, and the server's address pool must not conflict with an address or route of this host. The parameter bound is
// the port that the gateway already listens on, or 0. That port counts as available.
func (n *Node) checkImport(port uint16, pool cluster.Pool, bound uint16) error {
	if err := checkServerPort(&n.cfg, port, bound); err != nil {
		return err
	}
	if !n.cfg.triesTUN() {
		return nil
	}
	if err := n.pool.checkImported(pool); err != nil {
		return api.Errorf(api.Unavailable, hintStopServer+"; if the old server is already stopped, remove the conflicting address or route", "%v", err)
	}
	return nil
}

// checkServerPort is the part of checkImport that needs no store.
func checkServerPort(cfg *Config, port, bound uint16) *api.Error {
	if own, _ := cfg.listenPort(port); port != 0 && own != port {
		hint := fmt.Sprintf("start this gateway with --listen :%d; or, if a router forwards the server's port to port %d, import with --port %[2]d", port, own)
		return api.Errorf(api.Invalid, hint, "the server listens on port %d, but this gateway has --listen %s", port, cfg.Listen)
	}
	if port != bound {
		if err := probeDevicePort(cfg, port); err != nil {
			return api.Errorf(api.Unavailable, hintStopServer, "%v", err)
		}
	}
	return nil
}

// checkFirstPool is like checkPool, for a cluster that is being created. It skips the check if there is an import, because the
// import replaces the pool before it is routed.
func (n *Node) checkFirstPool(prefix netip.Prefix) error {
	if n.cfg.Import != nil {
		return nil
	}
	return n.checkPool(prefix)
}

// importAtStart performs Config.Import. The mesh is not running yet, so other gateways cannot be asked whether they have
// devices.
func (n *Node) importAtStart(ctx context.Context) (imported bool, err error) {
	if !n.importIsDue() {
		if n.cfg.Import != nil {
			n.log.Info("ignoring --import: it is for the first start only")
		}
		return false, nil
	}
	members := n.store.Admissions()
	last := n.store.ImportState()
	if len(members) > 1 && cluster.KeyString(last.PublicKey) != n.cfg.Import.PublicKey {
		return false, api.Hintf("start without --import, then run `gatemesh import`", "this gateway's cluster has other gateways")
	}
	return true, n.service.ImportAtStart(ctx, *n.cfg.Import)
}

// checkRestart warns if the running setup differs from the one that a restart would use.
func (n *Node) checkRestart(running setup) []api.Check {
	wanted := n.readSetup()
	if wanted == running {
		return nil
	}
	return []api.Check{problem.RestartNeeded.New(fmt.Sprintf("this gateway runs with port %d and MTU %d; the cluster's settings specify port %d and MTU %d",
		running.port, running.mtu, wanted.port, wanted.mtu),
		fmt.Sprintf("make sure that port %d is free, and restart this gateway", wanted.port))}
}

// watchImports returns a channel that is signalled when an import begins or ends on any gateway.
func (n *Node) watchImports() <-chan struct{} {
	changed := make(chan struct{}, 1)
	loop.Follow(n.store.Subscribe, func(r cluster.Ref) bool { return r == cluster.Ref{Kind: "setting", ID: cluster.SettingImport} }, changed)
	return changed
}

// restartPause is the delay before a restart, so that the import request can be answered and its changes replicated. It is also
// the retry interval while the old server still holds the port.
const restartPause = time.Second

// restartAfterImport stops the gateway with ErrRestart when an import has changed its setup. All gateways may restart at once, because
// only a cluster without devices accepts an import. If an administrator changes the setup later, the gateway does not restart by
// itself.
func (n *Node) restartAfterImport(ctx context.Context, imported <-chan struct{}, running setup) error {
	var due <-chan time.Time
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-imported:
			due = time.After(restartPause)
		case <-due:
			wanted := n.readSetup()
			switch {
			case wanted == running:
			case wanted.port != running.port && probeDevicePort(&n.cfg, wanted.port) != nil:
				due = time.After(restartPause)
			default:
				n.restarts.Store(n.runCtx.Err() == nil) // do not restart if the gateway was stopped for another reason
				n.endRun()
				return nil
			}
		}
	}
}
