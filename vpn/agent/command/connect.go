package command

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"os/signal"
	"runtime"
	"runtime/debug"
	"strings"
	"syscall"

	"github.com/urfave/cli/v2"
	"golang.org/x/sync/errgroup"

	"gatemesh/vpn/agent"
	"gatemesh/vpn/agent/control"
	"gatemesh/vpn/agent/host"
	"gatemesh/vpn/agent/proxy"
)

// gcPercent overrides the default GOGC. Most of the heap is untouched packet buffers, and the default would let the same amount
// of garbage become resident.
const gcPercent = 10

func connect(c *cli.Context, version string) error {
	proxyConfig, err := readProxyFlags(c)
	if err != nil {
		return err
	}
	changes, err := readStateChanges(c)
	if err != nil {
		return err
	}
	dir, err := stateDir(c)
	if err != nil {
		return err
	}
	store, err := agent.OpenStore(dir, changes)
	if err != nil {
		return err
	}
	defer store.Close()
	listener, err := store.Listen()
	if err != nil {
		return err
	}
	defer listener.Close()
	if os.Getenv("GOGC") == "" {
		debug.SetGCPercent(gcPercent)
	}

	// The client must undo its host changes at exit, so a closed pipe or terminal must not kill the process.
	signal.Ignore(syscall.SIGPIPE)
	ctx := c.Context
	if !signal.Ignored(syscall.SIGHUP) { // nohup ignores SIGHUP
		var stop func()
		ctx, stop = signal.NotifyContext(ctx, syscall.SIGHUP)
		defer stop()
	}

	log := newLog(c)
	if f := changes.File; f != nil && len(f.Ignored) > 0 {
		log.Warn("the client ignores some settings of the file", "settings", strings.Join(f.Ignored, ", "))
	}
	hostname, _ := os.Hostname() // the hostname is optional
	options := agent.Options{Log: log, Report: control.Report{Version: version, OS: runtime.GOOS + "/" + runtime.GOARCH, Hostname: hostname}}
	runNetwork, err := openNetwork(c, proxyConfig, &options)
	if err != nil {
		return err
	}
	client, err := agent.New(store, options)
	if err != nil {
		return errors.Join(err, options.Network.Close())
	}

	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error { return client.Run(ctx) })
	group.Go(func() error { return runNetwork(ctx) })
	group.Go(func() error { client.ServeStatus(ctx, listener); return nil })
	group.Go(func() error {
		if err := host.Watch(ctx, options.Interface, client.NetworkChanged); err != nil {
			log.Warn("cannot watch the network; a change is noticed only when packets go unanswered", "error", err)
		}
		return nil
	})
	return group.Wait()
}

func newLog(c *cli.Context) *slog.Logger {
	level := slog.LevelInfo
	if c.Bool("debug") {
		level = slog.LevelDebug
	}
	return slog.New(slog.NewTextHandler(c.App.ErrWriter, &slog.HandlerOptions{Level: level}))
}

// readStateChanges reads the enrol key or the device's file, and the flags that change the state.
func readStateChanges(c *cli.Context) (agent.OpenOptions, error) {
	o := agent.OpenOptions{Replace: c.Bool("replace"), SameDevice: c.Bool("same-device"), Machine: agent.ThisMachine()}
	if prefer := c.String("prefer"); prefer == "none" {
		o.Preferred = new("")
	} else if c.IsSet("prefer") {
		if err := agent.CheckEndpoint(prefer); err != nil {
			return o, usagef("--prefer: %w, such as vpn.example.org:51820", err)
		}
		o.Preferred = &prefer
	}
	switch source := cmp.Or(c.Args().First(), os.Getenv(keyVariable)); {
	case c.NArg() > 1:
		return o, usagef("unexpected argument after KEY or FILE")
	case source != "":
		err := readSource(source, &o)
		return o, err
	case o.Replace:
		return o, usagef("--replace needs a KEY or a FILE")
	}
	return o, nil
}

// readSource sets o.Key or o.File. source is an enrol key, or the PATH or file:PATH of an enrol key or a configuration file.
func readSource(source string, o *agent.OpenOptions) (err error) {
	const hint = "at a gateway, `gatemesh enrol-key create` prints an enrol key (gme1-…), and `gatemesh device add NAME` a device's file"
	path, text := strings.TrimPrefix(source, "file:"), []byte(source)
	if !control.IsEnrolKey(source) {
		text, err = agent.ReadFile(path, agent.MaxFileSize)
	}
	if failure, ok := errors.AsType[*fs.PathError](err); ok { // omit the path, which may be a pasted secret
		return &agent.Error{Err: fmt.Errorf("cannot read the device's file or enrol key: %w", failure.Err), Hint: hint}
	} else if err != nil {
		return err
	}
	if unmarked := strings.TrimPrefix(string(text), "\ufeff"); control.IsEnrolKey(unmarked) {
		key, err := control.ParseEnrolKey(unmarked)
		if err != nil {
			return &agent.Error{Err: err, Hint: "copy the whole key again"}
		}
		o.Key = &key
		return nil
	}
	file, err := agent.ParseFile(text)
	if err != nil {
		return &agent.Error{Err: fmt.Errorf("%s is neither an enrol key nor a usable device file: %w", path, err), Hint: hint}
	}
	o.File = &file
	return nil
}

func wantsProxy(c *cli.Context) bool { return c.IsSet("proxy") || c.IsSet("forward") }

// readProxyFlags returns the proxy's ports. With --forward alone there is no SOCKS5 and HTTP proxy.
func readProxyFlags(c *cli.Context) (config proxy.Config, err error) {
	if wantsProxy(c) && c.IsSet("interface") {
		return config, usagef("--interface cannot be combined with --proxy or --forward")
	}
	if c.IsSet("proxy") || !c.IsSet("forward") {
		if config.Listen, err = proxy.ParseListen(c.String("proxy")); err != nil {
			return config, usagef("--proxy: %w", err)
		}
	}
	for _, s := range c.StringSlice("forward") {
		forward, err := proxy.ParseForward(s)
		if err != nil {
			return config, usagef("--forward: %w", err)
		}
		config.Forwards = append(config.Forwards, forward)
	}
	return config, nil
}

// openNetwork opens a TUN interface if the system allows it and no proxy flag is set, and otherwise the proxy. It fills in o and
// returns the function that runs the network.
func openNetwork(c *cli.Context, config proxy.Config, o *agent.Options) (func(context.Context) error, error) {
	if !wantsProxy(c) {
		h, err := host.Open(host.Config{Name: c.String("interface"), Log: o.Log})
		if err == nil {
			o.Network, o.Interface, o.Mark, o.Bind = h, h.Name(), h.Mark(), h.Bind()
			o.Lookup, o.Dialer.Direct = h.Resolver().LookupNetIP, h.DialContext
			o.Log.Info("created the network interface", "interface", h.Name())
			return h.Run, nil
		}
		if c.IsSet("interface") || !errors.Is(err, host.ErrNoPermission) && !errors.Is(err, host.ErrUnsupported) {
			return nil, &agent.Error{Err: err, Hint: "with --proxy " + defaultProxy + " the client needs no interface"}
		}
		o.Log.Info("no network interface; only programs that use the proxy reach the tunnel", "reason", err)
	}
	config.Log = o.Log
	p, err := proxy.New(config)
	if err != nil {
		return nil, &agent.Error{Err: err, Hint: "choose another port with --proxy or --forward"}
	}
	if o.Network = p; p.Addr().IsValid() {
		o.Proxy = p.Addr().String()
		o.Log.Info("the SOCKS5 and HTTP proxy is listening", "address", o.Proxy)
	}
	return p.Run, nil
}
