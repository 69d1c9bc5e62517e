package cli

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"os"
	"time"

	"github.com/urfave/cli/v2"
	"golang.org/x/term"

	"gatemesh/bench"
)

// unattendedDemo is how long the demo plays if there is no terminal to read keys from.
const unattendedDemo = 15 * time.Second

func demoCommand() *cli.Command {
	return &cli.Command{
		Name: "demo", Usage: "watch a failover in a temporary cluster on this machine",
		Description: "It starts three gateways and 60 simulated WireGuard devices, without privileges, and prints a link to the web page.\n" +
			"It kills a gateway, shows how long the devices got no replies, and starts the gateway again. Then the key k kills a\n" +
			"gateway, s starts it again, and q quits. The gateways and their data are deleted at the end. " +
			"See docs/performance.md.",
		Flags: []cli.Flag{&cli.StringFlag{
			Name: "duration", Usage: "`DURATION` play for this long without reading keys, and exit",
			DefaultText: "until q; " + unattendedDemo.String() + " without a terminal",
		}},
		Action: withoutArgs(runDemo),
	}
}

func runDemo(c *cli.Context) (err error) {
	var spans bench.Config
	if err := readBenchSpans(c, &spans); err != nil {
		return err
	}
	demo := bench.Demo{Program: self(), Duration: spans.Duration}
	if demo.Command, err = gatewayCommandLine(); err != nil {
		return err
	}
	if !isTerminal(os.Stdin) || !isTerminal(c.App.Writer) {
		demo.Duration = cmp.Or(demo.Duration, unattendedDemo)
	}
	ctx, quit := context.WithCancel(c.Context)
	defer quit()
	if demo.Duration == 0 {
		before, err := term.MakeRaw(int(os.Stdin.Fd()))
		if err != nil {
			return fmt.Errorf("read keys from the terminal: %w", err)
		}
		defer func() { _ = term.Restore(int(os.Stdin.Fd()), before) }() // fails if the terminal is gone
		keys := make(chan byte, 1)
		demo.Keys = keys
		// the read cannot be interrupted, so this goroutine may run until the process exits
		go readKeys(os.Stdin, keys, quit)
	}
	return withProgress(ctx, c.App.Writer, demo.Run)
}

// readKeys forwards the keys of a terminal in raw mode, and drops those for which the channel has no room. It calls
// quit after q, Ctrl-C, Ctrl-D or the end of the input.
func readKeys(terminal io.Reader, keys chan<- byte, quit func()) {
	const ctrlC, ctrlD = 3, 4
	defer quit()
	for key := make([]byte, 1); ; {
		if _, err := io.ReadFull(terminal, key); err != nil {
			return
		}
		if key[0] == bench.KeyQuit || key[0] == ctrlC || key[0] == ctrlD {
			return
		}
		select {
		case keys <- key[0]:
		default:
		}
	}
}
