package cli

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/urfave/cli/v2"

	"gatemesh/internal/fault"
	"gatemesh/internal/loop"
	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
	"gatemesh/node/cli/installer"
)

const (
	// serviceWait is how long `service install` waits for the gateway, which may be waiting for its cluster.
	serviceWait = 30 * time.Second
	servicePoll = 200 * time.Millisecond
)

func serviceCommand() *cli.Command {
	return &cli.Command{
		Name: "service", Usage: "run the gateway as a service of systemd, launchd or Windows",
		Subcommands: []*cli.Command{
			{
				Name: "install", Usage: "copy this program, and start the gateway now and at every boot",
				Description: "The flags are those of `gatemesh up`. They are saved in a file that only the administrator can read, along with the contents\n" +
					"of any file:PATH. If the gateway does not start, the installation is undone. If gatemesh is installed as a package, the\n" +
					"service runs the package's program.\n\n" +
					"Under systemd, run the command again to change flags or to update the program; the other flags keep their values.\n" +
					"An empty value, as in --public=, removes a flag; a switch is turned off as in --standby=false.\n" +
					"The service restarts if something changes, and gets its former program and settings back if the gateway does not start.\n" +
					"If you have replaced the program or edited the settings yourself, run `systemctl restart gatemesh` instead.",
				Flags: serviceFlags(), Action: withoutArgs(serviceInstall),
			},
			{
				Name: "uninstall", Usage: "stop the gateway and remove the service; its data and the program stay",
				Action: withoutArgs(serviceUninstall),
			},
			{
				Name: "cleanup", Usage: "remove what the stopped gateway has left in the kernel",
				Description: "A gateway that stops with open connections leaves a small nft table, so that the connections continue after its next\n" +
					"start. `service uninstall`, `gateway reset` and removing the package clean up, too. If the gateway ran with --data,\n" +
					"set GATEMESH_DATA to that directory.", Action: withoutArgs(serviceCleanup),
			},
			{
				Name: "status", Usage: "show the state of the service and of its gateway", Flags: []cli.Flag{jsonFlag},
				Description: "The exit status is 1 unless the service runs and its gateway answers.",
				Action:      withoutArgs(serviceStatus),
			},
		},
	}
}

// serviceFlags returns the flags of `gatemesh up` that apply to a service. It omits --data, because the service's data
// directory is fixed, and the flags that apply only to a single interactive start.
func serviceFlags() []cli.Flag {
	oneStart := slices.Concat(loginFlags(), importFlags(""))
	return slices.DeleteFunc(upCommand().Flags, func(f cli.Flag) bool {
		name := f.Names()[0]
		return name == "data" || name == "forget-eviction" || name == importName || findFlag(oneStart, name) != nil
	})
}

// serviceSettings validates the flags, the environment and --config as `gatemesh up` does. It replaces references to
// secret files with the secrets themselves, and makes paths absolute, because the service runs as another user and in
// another directory.
func serviceSettings(c *cli.Context, data string) (installer.Settings, error) {
	given, err := readUpSettings(c)
	if err != nil {
		return nil, err
	}
	// a new flag may depend on a flag of an earlier installation
	if given.saved, err = loadSavedFlags(data); err != nil {
		return nil, err
	}
	cfg, err := upConfig(given, data, c.App.ErrWriter)
	if err != nil {
		return nil, err
	}
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	all := installer.Settings{}
	for _, name := range settingKeys(c.Command) {
		all[name] = given.forThisStart(name)
	}
	if cfg.KeyInUse {
		all["key"] = cfg.Key.String()
	} else if cfg.Key != nil {
		all["key"] = cfg.Key.Unused()
	}
	if cfg.Token != nil {
		all["join"] = cfg.Token.String()
	}
	for name, path := range map[string]string{"admin-cert": cfg.AdminCert, "admin-key": cfg.AdminKey} {
		if all[name] != "" && path != "" {
			all[name] = path
		}
	}
	if all["virtual-address-hook"] != "" && len(cfg.VirtualHook) > 0 {
		if all["virtual-address-hook"], err = absoluteHook(cfg.VirtualHook); err != nil {
			return nil, err
		}
	}
	maps.DeleteFunc(all, func(name, value string) bool { return value == "" && !given.emptied(name) })
	return all, nil
}

// absoluteHook returns the value of --virtual-address-hook with the absolute path of its program.
func absoluteHook(command []string) (string, error) {
	program, err := exec.LookPath(command[0])
	if err == nil {
		program, err = filepath.Abs(program)
	}
	switch {
	case err != nil:
		return "", fault.Hintf("give the path of an executable file", "--virtual-address-hook: %w", err)
	case len(strings.Fields(program)) > 1:
		return "", fault.Hintf("move the program", "the path of --virtual-address-hook has a space: %s", program)
	}
	return strings.Join(append([]string{program}, command[1:]...), " "), nil
}

func serviceInstall(c *cli.Context) error {
	in, err := installer.New()
	if err != nil {
		return err
	}
	settings, err := serviceSettings(c, in.Data)
	if err != nil {
		return err
	}
	if state, _ := in.State(c.Context); state == installer.NotInstalled { // Install reports the other states
		if _, err := serviceGateway(c.Context, in); !errors.Is(err, rpc.ErrNotRunning) {
			return fault.Hintf("stop that gateway first; the service will use the same data",
				"a gateway runs in %s already", in.Data)
		}
	}
	if n := settings["bootstrap-expect"]; n != "" {
		fmt.Fprintf(c.App.ErrWriter,
			"note: a new cluster starts when %s gateways run, so install the others now; this command waits up to %v\n",
			n, serviceWait)
	}
	gateway, err := installAndAwait(c.Context, installedService{in}, settings, in.LogHint)
	if err != nil {
		return err
	}
	st, _ := serviceGatewayStatus(c.Context, in) // a gateway that is still starting has no status
	_, err = fmt.Fprint(c.App.Writer, installedText(in, gateway, st.Problems))
	return err
}

// installedText reports a successful installation, given the state and the problems of the gateway.
func installedText(in *installer.Installer, gateway string, problems []api.Check) string {
	text := fmt.Sprintf(
		"The service is installed, and starts at every boot.\n\n  gateway   %s\n  settings  %s\n  data      %s\n\n",
		gateway, in.Settings, in.Data)
	if strings.HasPrefix(gateway, gatewayStarting) {
		text += "The gateway keeps trying in the background; you need not repeat this command.\n"
	}
	if len(problems) > 0 {
		text += "The gateway reports these problems:\n\n" + checksText(problems) + "\n"
	}
	return text + fmt.Sprintf(
		"`%[1]sgatemesh status` shows the cluster, `%[1]sgatemesh user setup-link` opens the web page, and %[2]s.\n",
		asAdministrator, in.LogHint)
}

// gatewayService is the system service and its gateway.
type gatewayService interface {
	Install(ctx context.Context, s installer.Settings, await func(context.Context) error) error
	State(context.Context) (installer.State, error)
	gateway(context.Context) (string, error) // see serviceGateway
}

type installedService struct{ *installer.Installer }

func (s installedService) gateway(ctx context.Context) (string, error) {
	return serviceGateway(ctx, s.Installer)
}

// installAndAwait installs or changes the service, and returns the state of its gateway. A gateway that served before
// the change must serve afterwards, too; otherwise the change is undone.
func installAndAwait(
	ctx context.Context, s gatewayService, settings installer.Settings, logHint string,
) (string, error) {
	gateway, err := s.gateway(ctx)
	served := err == nil && !strings.HasPrefix(gateway, gatewayStarting)
	end := time.Now().Add(serviceWait)
	err = s.Install(ctx, settings, func(ctx context.Context) (err error) {
		if served { // the restart has included a drain
			end = time.Now().Add(serviceWait)
		}
		gateway, err = awaitGateway(ctx, s, end, logHint)
		if err == nil && served && strings.HasPrefix(gateway, gatewayStarting) {
			return fault.Hintf(logHint, "after %v the gateway still waits for its network or its cluster", serviceWait)
		}
		return err
	})
	return gateway, err
}

// awaitGateway waits until the service's gateway has started or the deadline (end) has passed, and returns the
// gateway's state. It returns an error if the gateway has exited or does not respond.
func awaitGateway(ctx context.Context, s gatewayService, end time.Time, logHint string) (string, error) {
	for {
		text, err := s.gateway(ctx)
		late := !time.Now().Before(end)
		if err == nil && (late || !strings.HasPrefix(text, gatewayStarting)) {
			return text, nil
		}
		if state, _ := s.State(ctx); ctx.Err() == nil && (late || state == installer.Failed) {
			return "", fault.Hintf(logHint, "the service did not start")
		}
		if err := loop.Sleep(ctx, servicePoll); err != nil {
			return "", err
		}
	}
}

const gatewayStarting = "starting"

// startingText returns the state of a gateway that refuses requests with the given message.
func startingText(message string) string {
	if reason, ok := strings.CutPrefix(message, "the gateway is still starting"); ok {
		return gatewayStarting + reason
	}
	return gatewayStarting + ": " + message
}

// serviceGatewayStatus queries the gateway in the service's data directory.
func serviceGatewayStatus(ctx context.Context, in *installer.Installer) (api.Status, error) {
	client := rpc.NewClient(filepath.Join(in.Data, node.SocketName))
	defer client.Close()
	return api.ShowStatus.Call(ctx, client, "", nil)
}

// serviceGateway returns the state of the service's gateway as one line.
func serviceGateway(ctx context.Context, in *installer.Installer) (string, error) {
	st, err := serviceGatewayStatus(ctx, in)
	if refused, ok := errors.AsType[*fault.Error](err); ok && refused.Code == fault.Unavailable {
		return startingText(refused.Message), nil
	} else if err != nil {
		return "", err
	}
	return fmt.Sprintf("%s; gateways: %s", stateText(st), gatewaysText(st)), nil
}

func serviceUninstall(c *cli.Context) error {
	in, err := installer.New()
	if err == nil {
		err = in.Uninstall(c.Context)
	}
	if err == nil {
		err = cleanHost(c, in.Data)
	}
	if err != nil {
		return err
	}
	_, err = fmt.Fprintf(c.App.Writer,
		"The service and its settings are removed. The program and the data in %s stay.\n", in.Data)
	return err
}

func serviceCleanup(c *cli.Context) error {
	if os.Geteuid() > 0 { // -1 on Windows
		return fault.Hintf("run this with sudo", "this user cannot change the host's firewall")
	}
	data, _, err := dataDir(os.Getenv("GATEMESH_DATA"))
	if err != nil {
		return err
	}
	return cleanHost(c, data)
}

func cleanHost(c *cli.Context, data string) error {
	return node.CleanHost(data, slog.New(slog.NewTextHandler(c.App.ErrWriter, nil)))
}

func serviceStatus(c *cli.Context) error {
	in, err := installer.New()
	if err != nil {
		return err
	}
	state, err := in.State(c.Context)
	if err != nil {
		return err
	}
	gateway, silent := serviceGateway(c.Context, in)
	if silent != nil {
		gateway = "does not answer"
	}
	fields := map[string]any{"service": state, "gateway": gateway, "settings": in.Settings, "data": in.Data}
	service := string(state)
	if starts, known := in.StartsAtBoot(c.Context); known && state != installer.NotInstalled {
		fields["starts_at_boot"] = starts
		if starts {
			service += "; starts at boot"
		} else {
			service += "; does not start at boot until `sudo systemctl enable gatemesh`"
		}
	}
	if c.Bool("json") {
		err = printJSON(c.App.Writer, fields)
	} else {
		_, err = fmt.Fprintf(c.App.Writer, "service   %s\ngateway   %s\nsettings  %s\ndata      %s\n",
			service, gateway, in.Settings, in.Data)
	}
	switch {
	case err != nil:
		return err
	case state == installer.NotInstalled:
		return fault.Hintf("`gatemesh service install` installs it", "the service is not installed")
	case state != installer.Running || silent != nil:
		return fault.Hintf(in.LogHint, "the service's gateway is not running")
	}
	return nil
}
