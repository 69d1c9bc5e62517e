package bench

import (
	"cmp"
	"context"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"gatemesh/node/api"
)

// spareFiles is the number of file descriptors needed besides the devices' sockets: API connections, pipes, the report.
const spareFiles = removers + 64

// CheckFiles returns an error if the limit of open files does not allow one socket per device.
func CheckFiles(devices int) error {
	if limit := fileLimit(); devices+spareFiles > limit {
		return api.Hintf(fmt.Sprintf("raise the limit with `ulimit -n %d`, which may need root, or use fewer", devices+spareFiles),
			"%s need a socket each, but the limit of %d open files leaves room for %d", count(devices, "device"), limit, max(0, limit-spareFiles))
	}
	return nil
}

// Describe returns a description of what a run would do to a running cluster.
func Describe(cfg Config, c *Cluster) string {
	var b strings.Builder
	fmt.Fprintf(&b, "Gateway %s is in a cluster of %s with %s, %d connected. There this run would:\n",
		printable(c.status.Gateway), count(c.status.Gateways, "gateway"), count(c.status.Devices, "device"), c.status.Sessions)
	step := func(format string, args ...any) { fmt.Fprintf(&b, "  - "+format+"\n", args...) }
	step("add %s with the tag %s", count(cfg.Devices, "device"), tag)
	if cfg.Kind == Failover || cfg.Kind == Drain {
		step("connect them, and have them send %.0f pings a second", float64(cfg.Devices)/cfg.interval(cfg.Devices).Seconds())
	}
	switch cfg.Kind {
	case Connect:
		step("have them all connect within %s, which may delay the handshakes of other devices", span(cfg.Window))
	case Traffic:
		step("have them send %s (%.0f pings a second) for %s, and get as much back", bitRate(cfg.Rate), cfg.Rate/float64(8*cfg.Size), span(cfg.Duration))
	case Failover:
		step("ask you to stop a gateway; it stops none itself")
	case Drain:
		step("drain %s, and undo that", targetText(cfg.Target))
		step("move that gateway's real devices too, which ends their open connections")
	case Writes:
		step("change their notes for %s as fast as the cluster allows, with an audit record for each change", span(cfg.Duration))
	}
	step("remove its devices again; history and audit log keep their traces")
	step("fill the gateway's list of the last 1,000 removals with them: a real device that drops off it cannot be restored")
	return b.String()
}

func targetText(name string) string {
	if name == "" {
		return "one gateway (--target chooses it)"
	}
	return "gateway " + name
}

// check returns an error if the run cannot work in this cluster.
func (r *run) check(ctx context.Context) (err error) {
	if r.members, err = r.api.gateways(ctx); err != nil {
		return err
	}
	if r.Kind == Writes {
		if err := checkDisks(r.members); err != nil {
			return err
		}
		// Check the permission: not every role that may change devices may read the sync status.
		return r.api.ask(ctx, slowAnswer, func(ctx context.Context, s *api.Client) error {
			_, err := api.SyncStatus.Call(ctx, s, "", nil)
			return err
		})
	}
	if !r.Ping.IsValid() {
		pool, err := netip.ParsePrefix(r.cluster.status.Pool)
		if err != nil || !pool.Addr().Is4() {
			return api.Hintf("name an address that answers pings with --ping", "the cluster's pool %.50q is not an IPv4 prefix", r.cluster.status.Pool)
		}
		r.Ping = pool.Addr().Next()
	}
	return cmp.Or(checkRoom(r.Config, r.members), r.checkNotOnlyServer(r.Target))
}

// checkNotOnlyServer returns an error if the user would have to stop the only gateway through which the run can remove its
// devices.
func (r *run) checkNotOnlyServer(target string) error {
	if r.Kind != Failover || r.cluster.own != nil || len(r.cluster.servers) > 1 || target != r.cluster.asked() {
		return nil
	}
	return api.Hintf("use --server, another --target or more --devices", "gateway %s cannot be the one to stop: this run has no API access to any other", target)
}

// checkDisks returns an error if a gateway refuses changes because its disk is nearly full.
func checkDisks(gateways []api.Gateway) error {
	for _, g := range gateways {
		if g.State == api.Alive && g.ReadOnly {
			return api.Hintf("free disk space there first", "the disk of gateway %s is nearly full", g.Name)
		}
	}
	return nil
}

func takesDevices(g api.Gateway) bool { return g.State == api.Alive && g.Serving && !g.Draining }

// checkRoom returns an error unless the gateways have capacity for the run's devices in addition to their own, even after a
// Failover or Drain run takes one gateway away.
func checkRoom(cfg Config, gateways []api.Gateway) error {
	const list = "`gatemesh gateway list` shows their state"
	serving := slices.DeleteFunc(slices.Clone(gateways), func(g api.Gateway) bool { return !takesDevices(g) })
	room, largest := 0, 0
	for _, g := range serving {
		if room += g.Capacity - g.Sessions; cfg.Target == "" || cfg.Target == g.Name {
			largest = max(largest, g.Capacity)
		}
	}
	without := ""
	switch takesOne := cfg.Kind == Failover || cfg.Kind == Drain; {
	case len(serving) == 0:
		return api.Hintf(list, "no gateway takes devices")
	case takesOne && len(serving) == 1:
		return api.Hintf(list, "%s needs two gateways that take devices, and only %s does", cfg.Kind, serving[0].Name)
	case takesOne && !slices.ContainsFunc(serving, func(g api.Gateway) bool { return cfg.Target == "" || g.Name == cfg.Target }):
		return api.Hintf("--target takes one of "+names(serving), "no gateway called %.64q takes devices", cfg.Target)
	case takesOne:
		room, without = room-largest, " once one of them is gone"
	}
	if cfg.Devices > room {
		return api.Hintf("use fewer, or raise it with `gatemesh gateway set NAME --capacity N`",
			"--devices %d: the gateways' capacity has room for only %d%s", cfg.Devices, max(0, room), without)
	}
	return nil
}

func names(gateways []api.Gateway) string {
	var all []string
	for _, g := range gateways {
		all = append(all, g.Name)
	}
	return strings.Join(all, ", ")
}
