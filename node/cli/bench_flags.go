package cli

import (
	"net/netip"
	"time"

	"github.com/urfave/cli/v2"

	"gatemesh/bench"
)

const (
	maxBenchGateways = 16
	maxBenchWriters  = 1024
)

// Limits for a running cluster, where each change leaves an audit record and real devices share the gateways.
const (
	maxRunningWriters = 256
	maxRunningWrites  = time.Minute
	maxRunningPings   = 50_000 // per second, except in the traffic benchmark
)

func devicesFlag(n int) cli.Flag {
	return &cli.IntFlag{Name: "devices", Value: n, Usage: "`N` WireGuard devices, each with a UDP port of its own"}
}

func spanFlag(name, value, usage string) cli.Flag {
	return &cli.StringFlag{Name: name, Value: value, Usage: "`DURATION` " + usage}
}

func outageFlags() []cli.Flag {
	return []cli.Flag{
		devicesFlag(100),
		&cli.StringFlag{Name: "target", Usage: "`GATEWAY` gateway to stop or drain", DefaultText: "a busy one"},
		&cli.StringFlag{Name: "interval", Usage: "`DURATION` time between the pings of a device", DefaultText: "10ms, or 5,000 pings a second in all"},
	}
}

// benchFlags returns the flags that the benchmarks share.
func benchFlags(kind string) (flags []cli.Flag) {
	if kind != bench.Writes {
		flags = []cli.Flag{
			spanFlag("timeout", "30s", "how long a device waits for a reply before it gives up"),
			&cli.BoolFlag{Name: "no-backup-gateways", Usage: "configure no backup gateways, which saves up to three handshakes per device"},
			&cli.StringFlag{Name: "endpoint", Usage: "`HOST:PORT` address that the devices connect to", DefaultText: "that of the queried gateway"},
			&cli.StringFlag{Name: "ping", Usage: "`ADDRESS` IPv4 address that the devices ping", DefaultText: "the gateways' tunnel address, the first of the pool"},
		}
	}
	return append(flags,
		&cli.IntFlag{Name: "gateways", Value: 3, Usage: "`N` number of temporary gateways"},
		&cli.BoolFlag{Name: "running", Usage: "use the cluster of this machine's gateway instead, as --socket and --server do"},
		&cli.BoolFlag{Name: "yes", Usage: "confirm putting load on a running cluster"},
		&cli.StringFlag{Name: "report", Usage: "`FILE` write the result to this file, as a web page"}, jsonFlag)
}

// benchConfig reads the flags of a run.
func benchConfig(c *cli.Context) (cfg bench.Config, err error) {
	if err := noArgs(c); err != nil {
		return cfg, err
	}
	cfg = bench.Config{Kind: c.Command.Name, Target: c.String("target"), Rate: 1e6 * c.Float64("rate"), Command: askCommand(c)}
	fewest := 1
	if cfg.Kind == bench.Failover || cfg.Kind == bench.Drain {
		fewest = 2
	}
	for _, f := range []struct {
		name     string
		to       *int
		min, max int
	}{
		{"devices", &cfg.Devices, 1, bench.MaxDevices},
		{"writers", &cfg.Devices, 1, maxBenchWriters},
		{"size", &cfg.Size, bench.MinSize, bench.MaxSize},
		{"gateways", new(int), fewest, maxBenchGateways},
	} {
		if findFlag(c.Command.Flags, f.name) == nil {
			continue
		}
		if *f.to = c.Int(f.name); *f.to < f.min || *f.to > f.max {
			return cfg, usagef("--%s is %d; use %d to %d", f.name, *f.to, f.min, f.max)
		}
	}
	if err := readBenchSpans(c, &cfg); err != nil {
		return cfg, err
	}
	if c.IsSet("endpoint") {
		cfg.File.Endpoint = new(c.String("endpoint"))
	}
	cfg.File.NoBackups = new(c.Bool("no-backup-gateways"))
	cfg.Ping, _ = netip.ParseAddr(c.String("ping"))
	switch rate := c.Float64("rate"); {
	case c.IsSet("ping") && !cfg.Ping.Is4():
		return cfg, usagef("--ping takes an IPv4 address")
	case cfg.Kind == bench.Traffic && !(rate >= 0.01 && rate <= 100_000):
		return cfg, usagef("--rate is %v; use 0.01 to 100000 megabits a second", rate)
	case c.IsSet("gateways") && namesCluster(c):
		return cfg, usagef("--gateways is for a temporary cluster, not for use with --running, --server or --socket")
	case c.String(tokenFlag.Name) != "" && !namesCluster(c):
		return cfg, usagef("--token needs --server")
	case namesCluster(c):
		return cfg, checkRunning(c, cfg)
	}
	return cfg, nil
}

// checkRunning rejects a load that is too high for a running cluster, and an ambiguous choice of cluster.
func checkRunning(c *cli.Context, cfg bench.Config) error {
	switch {
	case c.Bool("running") && isRemote(c):
		return usagef("--running is for this machine's gateway, but --server or GATEMESH_SERVER names another; use only one")
	case cfg.Kind == bench.Writes && (cfg.Devices > maxRunningWriters || cfg.Duration > maxRunningWrites):
		return usagef("at a running cluster use at most --writers %d and --duration %.0fs", maxRunningWriters, maxRunningWrites.Seconds())
	case cfg.Interval > 0 && float64(cfg.Devices)/cfg.Interval.Seconds() > maxRunningPings:
		return usagef("--devices and --interval make more than %d pings a second, the limit at a running cluster", maxRunningPings)
	}
	return nil
}

func readBenchSpans(c *cli.Context, cfg *bench.Config) (err error) {
	for _, f := range []struct {
		name     string
		to       *time.Duration
		min, max time.Duration
		limits   string
	}{
		{"window", &cfg.Window, 0, time.Hour, "0s to 1h"},
		{"duration", &cfg.Duration, 100 * time.Millisecond, bench.MaxDuration, "100ms to 12h"},
		{"timeout", &cfg.Timeout, time.Second, time.Hour, "1s to 1h"},
		{"interval", &cfg.Interval, time.Millisecond, 10 * time.Second, "1ms to 10s"},
	} {
		if text := c.String(f.name); text != "" || c.IsSet(f.name) {
			if *f.to, err = time.ParseDuration(text); err != nil || *f.to < f.min || *f.to > f.max {
				return usagef("--%s is %.40q; use %s", f.name, text, f.limits)
			}
		}
	}
	return nil
}

// askCommand returns a command prefix, with global flags, that addresses the same gateway as this invocation.
func askCommand(c *cli.Context) string {
	command := self()
	for _, f := range []*cli.StringFlag{socketFlag, serverFlag, tokenFlag, trustFlag} {
		if value := c.String(f.Name); value != "" && (f == socketFlag) != isRemote(c) {
			command += " --" + f.Name + " " + quote(value)
		}
	}
	return command
}
