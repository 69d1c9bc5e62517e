package node

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/service"
)

// CheckOffline checks the data directory, ports and host of a gateway that is not running.
func CheckOffline(cfg Config) ([]api.Check, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	all := []api.Check{service.CheckDirectory(cfg.Data)}
	if e, ok := errors.AsType[*api.Error](checkData(cfg.Data)); ok && all[0].Result == api.OK {
		all[0].Result, all[0].Text, all[0].Hint = api.Fail, e.Message, e.Hint
	}
	if free, total, err := cluster.MeasureDisk(existingParent(cfg.Data)); err == nil {
		c := api.Check{Name: "disk", Result: api.OK, Text: fmt.Sprintf("%d MB free", free/1e6)}
		if needed := cluster.MinFreeDisk(total); free < needed {
			c.Result, c.Hint = api.Fail, "free space on the volume of "+cfg.Data
			c.Text += fmt.Sprintf(", %d MB needed", needed/1e6)
		}
		all = append(all, c)
	}
	port, _ := cfg.listenPort(DefaultPort) // already validated
	c := api.Check{
		Name: "ports", Result: api.OK,
		Text: fmt.Sprintf(":%d (UDP, devices) and %s (TCP and UDP, gateways) are free", port, cfg.Mesh),
	}
	if err := probePorts(&cfg, port); err != nil {
		c.Result, c.Text = api.Fail, err.Error()
		var known *api.Error
		if errors.As(err, &known) {
			c.Hint = known.Hint
		}
	}
	return append(append(all, c), service.CheckHost(cfg.triesTUN(), cfg.OpenFirewall)...), nil
}

// existingParent returns dir if it exists, and otherwise its nearest existing ancestor.
func existingParent(dir string) string {
	for {
		if _, err := os.Stat(dir); err == nil || filepath.Dir(dir) == dir {
			return dir
		}
		dir = filepath.Dir(dir)
	}
}

// Compatibility returns the protocol versions that this program speaks, such as "2-3", and the newest data format that
// it understands.
func Compatibility() (protocol string, format int) { return service.Compatibility() }

// CheckBackup reads a whole backup and returns a summary of its contents.
func CheckBackup(r io.Reader) (api.Restored, error) { return service.CheckBackup(r) }

// ExplainBackup adds a hint to an error of [CheckBackup].
func ExplainBackup(err error) error { return service.ExplainBackup(err) }
