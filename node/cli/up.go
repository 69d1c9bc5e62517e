package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"

	"github.com/urfave/cli/v2"

	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/loop"
	"gatemesh/node/membership"
	"gatemesh/node/monitor/health"
)

func env(name string) []string { return []string{"GATEMESH_" + name} }

func upCommand() *cli.Command {
	return &cli.Command{
		Name:  "up",
		Usage: "start a gateway",
		Description: "Without flags it creates a cluster, or returns to the one that it is a member of. With --key it joins the cluster\n" +
			"with that key, at --join or on the LAN. With a join token (`gatemesh token create`) it needs no key. Flags are\n" +
			"saved in the data directory: a restart needs none but --data.",
		Flags: slices.Concat([]cli.Flag{
			configFlag,
			&cli.StringFlag{Name: "key", Usage: "`KEY` cluster key, gmk1-… or file:PATH", EnvVars: env("KEY")},
			&cli.StringFlag{
				Name: "join", Usage: "`TOKEN|HOST[:PORT]` join token, gmt1-… or file:PATH; or members, comma-separated, with --key or --user",
				EnvVars: env("JOIN"),
			},
			&cli.StringFlag{
				Name: "bootstrap-expect", Usage: "`N` create the cluster once --join leads to N gateways, this one included, and all are new",
				DefaultText: "never", EnvVars: env("BOOTSTRAP_EXPECT"),
			},
			&cli.BoolFlag{
				Name: "ephemeral", Usage: "the data directory does not last: leave the cluster at a stop, and be no backup gateway",
				EnvVars: env("EPHEMERAL"),
			},
			&cli.StringFlag{Name: "name", Usage: "`NAME` name of this gateway", DefaultText: "the host's", EnvVars: env("NAME")},
			&cli.StringFlag{Name: "data", Usage: "`DIR` data directory", DefaultText: "/var/lib/gatemesh for root, else in the user's home", EnvVars: env("DATA")},
			&cli.StringFlag{
				Name: "listen", Usage: "`:PORT` UDP port for devices", EnvVars: env("LISTEN"),
				DefaultText: fmt.Sprintf("the cluster's gateway-port, or :%d", node.DefaultPort),
			},
			&cli.StringFlag{Name: "public", Usage: "`HOST:PORT` address that devices connect to", DefaultText: "follows the host", EnvVars: env("PUBLIC")},
			&cli.StringFlag{
				Name: "tcp", Usage: "`[ADDR]:PORT|off` TCP address for clients; auto: the port of --listen, while clients need it",
				Value: node.TCPAuto, EnvVars: env("TCP"),
			},
			&cli.StringFlag{Name: "tcp-public", Usage: "`HOST:PORT` address that is forwarded or proxied to --tcp", Value: "none", EnvVars: env("TCP_PUBLIC")},
			&cli.StringFlag{Name: "mesh", Usage: "`[ADDR]:PORT` TCP and UDP address for other gateways", Value: node.DefaultMesh, EnvVars: env("MESH")},
			&cli.StringFlag{Name: "mesh-public", Usage: "`HOST:PORT` address that is forwarded to --mesh, TCP and UDP", Value: "none", EnvVars: env("MESH_PUBLIC")},
			&cli.StringFlag{
				Name: "mdns", Usage: "`MODE` multicast DNS on the interfaces of --mesh: on, off, or auto (not with public addresses)",
				Value: node.MDNSAuto, EnvVars: env("MDNS"),
			},
			&cli.StringSliceFlag{
				Name: "virtual-address", Usage: "`ADDR/BITS` address that one gateway of this network holds at a time; repeatable",
				DefaultText: "none", EnvVars: env("VIRTUAL_ADDRESS"),
			},
			&cli.StringFlag{
				Name: "virtual-address-hook", Usage: "`COMMAND` has a cloud lead a virtual address here; gets address and interface",
				Value: "none", EnvVars: env("VIRTUAL_ADDRESS_HOOK"),
			},
			&cli.StringFlag{Name: "dns", Usage: "`[ADDR]:PORT` UDP and TCP address that answers for the cluster's public name", Value: "none", EnvVars: env("DNS")},
			&cli.StringFlag{Name: "health", Usage: "`[ADDR]:PORT` plain HTTP address for /livez, /readyz, /healthz and /role", Value: "none", EnvVars: env("HEALTH")},
			&cli.BoolFlag{Name: "health-metrics", Usage: "serve /metrics there too, to anybody", EnvVars: env("HEALTH_METRICS")},
			&cli.StringFlag{Name: "replace", Usage: "`GATEWAY` that is lost: when joining, take its name, settings and networks, and remove it", EnvVars: env("REPLACE")},
			&cli.StringFlag{Name: "capacity", Usage: "`N` devices to serve at most", Value: strconv.Itoa(node.DefaultCapacity), EnvVars: env("CAPACITY")},
			&cli.BoolFlag{
				Name: "standby", Usage: "serve devices only while no active gateway has room",
				EnvVars: env("STANDBY"),
			},
			&cli.StringFlag{Name: "site", Usage: "`NAME` where it stands; devices stay at a site while that has room", Value: "none", EnvVars: env("SITE")},
			&cli.StringFlag{Name: "pool", Usage: "`PREFIX` address pool for devices; only when a cluster is created", DefaultText: node.DefaultPool, EnvVars: env("POOL")},
			&cli.StringFlag{Name: "dataplane", Usage: "`MODE` auto, tun or userspace", Value: node.DefaultDataplane, EnvVars: env("DATAPLANE")},
			&cli.StringFlag{
				Name: "forwarding", Usage: "`MODE` what the host routes: tunnel, all, or auto (all if forwarding was on, else tunnel)",
				Value: node.DefaultForwarding, EnvVars: env("FORWARDING"),
			},
			&cli.BoolFlag{
				Name: "open-firewall", Usage: "keep rules in the host's firewall that let it forward packets of devices",
				EnvVars: env("OPEN_FIREWALL"),
			},
			&cli.BoolFlag{
				Name: "allow-local-servers", Usage: "let receivers, directories, probes and resolvers be loopback or link-local",
				EnvVars: env("ALLOW_LOCAL_SERVERS"),
			},
			&cli.BoolFlag{Name: "forget-eviction", Usage: "start although members have said that this gateway was evicted, and ask them again"},
			&cli.StringFlag{Name: "log", Usage: "`FORMAT` text or json", Value: "text", EnvVars: env("LOG")},
			&cli.BoolFlag{Name: "debug", Usage: "log debug messages", EnvVars: env("DEBUG")},
		}, adminFlags(), loginFlags(), []cli.Flag{
			&cli.StringFlag{Name: importName, Usage: "`PATH` take the place of the WireGuard server in this file or directory", EnvVars: env("IMPORT")},
		}, importFlags("with --import: ")),
		Action: up,
	}
}

func up(c *cli.Context) error {
	if err := noArgs(c); err != nil {
		return err
	}
	given, err := readUpSettings(c)
	if err != nil {
		return err
	}
	data, named, err := dataDir(given.forThisStart("data"))
	if err != nil {
		return err
	}
	if given.saved, err = loadSavedFlags(data); err != nil {
		return err
	}
	cfg, err := upConfig(given, data)
	if err != nil {
		return err
	}
	if cfg.Login, err = login(given); err != nil {
		return err
	}
	if start, err := importAtStart(given, &cfg); err != nil || !start {
		return err
	}
	g := greeting{out: c.App.Writer, cfg: &cfg, named: named, terminal: isTerminal(c.App.Writer)}
	cfg.Started = g.print
	systemd := health.NewSystemd(cfg.Log)
	cfg.Ready = func() {
		defer systemd.Changed()
		if err := given.saved.save(data); err != nil {
			cfg.Log.Warn("cannot save the flags for the next start", "err", err)
		}
	}
	logged := make(chan struct{})
	running := context.AfterFunc(c.Context, func() {
		defer close(logged)
		cfg.Log.Info("gateway is stopping; a second signal ends it at once", "reason", context.Cause(c.Context))
	})
	err = run(c.Context, &cfg, systemd)
	if !running() {
		<-logged
	}
	return err
}

// run runs a gateway, and again after a reset or an import.
func run(ctx context.Context, cfg *node.Config, systemd *health.Systemd) error {
	var background sync.WaitGroup
	defer background.Wait()
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	background.Go(func() { systemd.Run(ctx) })
	background.Go(func() { loop.ReturnMemory(ctx) })
	for {
		n, err := node.New(*cfg)
		if err != nil {
			return err
		}
		systemd.Follow(n.Health())
		err = n.Run(ctx)
		closed := n.Close()
		switch {
		case errors.Is(err, membership.ErrLeft):
			cfg.Log.Info("gateway stops", "reason", err)
			return closed
		case closed == nil && errors.Is(err, node.ErrRestart):
			cfg.Log.Info("gateway restarts", "reason", err)
			cfg.Import = nil
			continue
		case closed == nil && errors.Is(err, membership.ErrStartAnew):
			continue
		case closed != nil || !errors.Is(err, membership.ErrReset):
			return errors.Join(err, closed)
		}
		cfg.Log.Info("gateway restarts after its reset")
		next := cfg.Reset()
		if errors.Is(err, membership.ErrSwitched) { // --replace is about the cluster of --join
			next.Replace = cfg.Replace
		}
		*cfg = next
	}
}

// upConfig makes the settings of `gatemesh up` a configuration.
func upConfig(given upSettings, data string) (cfg node.Config, err error) {
	cfg = node.Config{
		Data:      data,
		Name:      given.value("name", ""),
		Listen:    given.value("listen", ""),
		Public:    given.value("public", ""),
		Mesh:      given.value("mesh", node.DefaultMesh),
		Dataplane: given.value("dataplane", node.DefaultDataplane),
		Socket:    given.c.String(socketFlag.Name),
		Version:   Version(),
		MDNS:      given.value("mdns", node.MDNSAuto),
		Container: os.Getenv("container") != "" || os.Getenv("KUBERNETES_SERVICE_HOST") != "", // podman and our image set the first
	}
	if given.c.Command.Name == benchGateway {
		cfg.MDNS = node.MDNSOff
	}
	cfg.Forwarding = given.value("forwarding", node.DefaultForwarding)
	cfg.ForgetEviction = given.forThisStart("forget-eviction") == "true"
	if cfg.Log, err = newLog(given.c.App.ErrWriter, given.value("log", "text"), given.forThisStart("debug") == "true"); err != nil {
		return cfg, err
	}
	if s := given.value("mesh-public", "none"); s != "none" {
		cfg.MeshPublic = s
	}
	cfg.TCP = given.value("tcp", node.TCPAuto)
	if s := given.value("tcp-public", "none"); s != "none" {
		cfg.TCPPublic = s
	}
	if s := given.value("site", "none"); s != "none" {
		cfg.Site = s
	}
	if s := given.value("dns", "none"); s != "none" {
		cfg.DNS = s
	}
	if s := given.value("health", "none"); s != "none" && s != "off" {
		cfg.Health = s
	}
	if err := readHealthMetrics(given, &cfg); err != nil {
		return cfg, err
	}
	if err := readVirtual(given, &cfg); err != nil {
		return cfg, err
	}
	if err := readAdmin(given, &cfg); err != nil {
		return cfg, err
	}
	cfg.Replace = given.forThisStart("replace")
	capacity := given.value("capacity", strconv.Itoa(node.DefaultCapacity))
	if cfg.Capacity, err = strconv.Atoi(capacity); err != nil {
		return cfg, usagef("capacity %q is not a number", capacity)
	}
	if cfg.Standby, err = strconv.ParseBool(given.value("standby", "false")); err != nil {
		return cfg, usagef("standby is true or false, not %q", given.value("standby", "false"))
	}
	if cfg.OpenFirewall, err = strconv.ParseBool(given.value("open-firewall", "false")); err != nil {
		return cfg, usagef("open-firewall is true or false, not %q", given.value("open-firewall", "false"))
	}
	if cfg.AllowLocalServers, err = strconv.ParseBool(given.value("allow-local-servers", "false")); err != nil {
		return cfg, usagef("allow-local-servers is true or false, not %q", given.value("allow-local-servers", "false"))
	}
	if s := given.forThisStart("pool"); s != "" {
		if cfg.Pool, err = netip.ParsePrefix(s); err != nil {
			return cfg, usagef("pool %q is not a prefix such as %s", s, node.DefaultPool)
		}
	}
	if s := given.forThisStart("key"); s != "" {
		key, err := readKey(s)
		if err != nil {
			return cfg, err
		}
		cfg.Key = &key
	}
	if s := given.forThisStart("join"); s != "" {
		if err := readJoin(s, &cfg); err != nil {
			return cfg, err
		}
	}
	return cfg, readPoolFlags(given, &cfg)
}

// maxKeyFile bounds what is read of a key file, in bytes.
const maxKeyFile = 4096

// readKey reads a cluster key, or the file that holds one.
func readKey(s string) (membership.ClusterKey, error) {
	where := "--key"
	if path, ok := strings.CutPrefix(s, "file:"); ok {
		f, err := os.Open(path)
		if err != nil {
			hint := "use file:PATH of a file that holds the key"
			return membership.ClusterKey{}, api.Hintf(hint, "read key: %w", err)
		}
		defer f.Close()
		b, err := io.ReadAll(io.LimitReader(f, maxKeyFile))
		if err != nil {
			return membership.ClusterKey{}, fmt.Errorf("read key: %w", err)
		}
		s, where = string(b), "the content of "+path
	}
	key, err := membership.ParseClusterKey(s)
	if err != nil {
		return key, api.Hintf("copy the whole key that `gatemesh key show` prints at a member: gmk1- and 58 characters",
			"%s is not a cluster key, or mistyped", where)
	}
	return key, nil
}

// greeting is printed at the start and says what to do next.
type greeting struct {
	out      io.Writer
	cfg      *node.Config
	named    bool // the data directory was named
	terminal bool // out is one; else it may be a journal that others read, and gets no secret
}

func (g greeting) print(s node.Started) {
	me := self()
	ask := me
	switch {
	case g.cfg.Socket != "":
		ask += " --socket " + quote(g.cfg.Socket)
	case g.named:
		ask += " --socket " + quote(filepath.Join(g.cfg.Data, node.SocketName))
	}
	var b strings.Builder
	key := "KEY"
	switch {
	case s.Created && !g.terminal:
		fmt.Fprintf(&b, "Created a new cluster.\n\n")
		fmt.Fprintf(&b, "  cluster key   not shown without a terminal\n                (to see it: %s key show)\n", ask)
	case s.Created:
		key = s.Key.String()
		fmt.Fprintf(&b, "Created a new cluster.\n\n")
		fmt.Fprintf(&b, "  cluster key   %s\n                (to see it again: %s key show)\n", key, ask)
	case s.Joined:
		fmt.Fprintf(&b, "Joined the cluster.\n\n")
	default:
		fmt.Fprintf(&b, "Back in the cluster.\n\n")
	}
	if s.Imported {
		fmt.Fprintf(&b, "  imported      %s; clients that send are back within 15 s\n                (to watch them: %s device list)\n",
			count(len(g.cfg.Import.Peers), "device"), ask)
	}
	fmt.Fprintf(&b, "  data          %s\n  for devices   %s (UDP)\n  for gateways  %s (TCP and UDP)\n\n", g.cfg.Data, s.Public, s.Mesh)
	if s.PrivateEndpoint {
		b.WriteString(privateEndpointText(s.Public, g.cfg.Container) + "\n")
	}
	if s.Created {
		printJoin(&b, s, me+" up --key "+key)
	}
	fmt.Fprintf(&b, "To add a device:\n\n    %s device add NAME >NAME.conf      (or --qr for a phone)\n\n", ask)
	if s.Admin != nil {
		g.printPage(&b, s, ask)
	}
	_, _ = io.WriteString(g.out, b.String()) // stdout may be closed
}

// printJoin tells how to add a gateway. up is the command without --join.
func printJoin(w io.Writer, s node.Started, up string) {
	join := "ADDRESS"
	if s.Mesh.Addr().IsGlobalUnicast() {
		join = s.Mesh.String()
	}
	if s.NeedsJoin {
		fmt.Fprintf(w, "To add a gateway, run on another machine:\n\n    %s --join %s\n\n", up, join)
	} else {
		fmt.Fprintf(w, "To add a gateway, run on another machine of this LAN:\n\n    %s\n\nElsewhere add --join %s. ", up, join)
	}
	fmt.Fprintf(w, "To keep the key out of the process list\nuse --key file:PATH or GATEMESH_KEY.\n\n")
}

// printPage comes last, where the eye is. ask is the command that reaches this gateway.
func (g greeting) printPage(w io.Writer, s node.Started, ask string) {
	var link api.Link
	if s.SetupLink != nil && g.terminal {
		link, _ = s.SetupLink() // the command that is printed instead says what is wrong
	}
	switch {
	case link.URL != "":
		fmt.Fprintf(w, "Or set everything up in a browser. This link works once, for 15 minutes:\n\n    %s\n\n", link.URL)
	case s.SetupLink != nil:
		fmt.Fprintf(w, "The web page is at %s. For the link that sets it up:\n\n    %s setup-link\n\n", s.Admin.URL, ask)
	default:
		fmt.Fprintf(w, "The web page:\n\n    %s\n\n", s.Admin.URL)
	}
	fmt.Fprintf(w, "%s\n\n", certificateText(s.Admin))
}

// quote makes s one word of a shell command.
func quote(s string) string {
	if strings.ContainsAny(s, " \t'\"\\$`&|;<>()*?[]#~!") {
		return "'" + strings.ReplaceAll(s, "'", `'\''`) + "'"
	}
	return s
}
