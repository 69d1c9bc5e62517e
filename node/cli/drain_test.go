package cli

import (
	"flag"
	"io"
	"strings"
	"testing"

	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
)

// A device with one peer is always left behind, and must not keep --wait from waiting for the open connections.
func TestDrainWaitsAlthoughDevicesAreLeft(t *testing.T) {
	for wait, want := range map[bool]string{false: "1 device left behind", true: "still has 2 connections"} {
		flags := flag.NewFlagSet("drain", flag.ContinueOnError)
		flags.Bool("wait", wait, "")
		flags.String("timeout", "0s", "")
		o := &output{Context: cli.NewContext(nil, flags, nil), stdout: io.Discard, notes: io.Discard}
		err := printDrained(o, api.Drained{Left: 1, Connections: api.Connections{Open: 2}})
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("printDrained with --wait=%t = %v, want an error with %q", wait, err, want)
		}
	}
}
