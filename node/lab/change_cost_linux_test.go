//go:build lab

package lab_test

import (
	"crypto/tls"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/node/lab/labtest"
	"gatemesh/vpn/client/control"
	"gatemesh/vpn/vpntest"
)

// TestLabChangeCost measures a gateway's CPU time for changes with 60,000 devices, in turn with the program of -lab.last.
// The cluster has a rule and an expectation for all devices, so that every check has work to do.
func TestLabChangeCost(t *testing.T) {
	if !labtest.Full() || *lastRelease == "" {
		t.Skip("runs with -lab.full and -lab.last")
	}
	const devices, rounds, changes = 60_000, 5, 10
	lab := newLab(t)
	contestants := startContestants(lab)
	fleet := lab.Node("fleet", labtest.Internet, 200)
	for _, c := range contestants {
		c.addDevices(t, devices, "till")
		c.CLI("rule", "allow", "--from", "tag:till", "--to", "10.99.0.0/24")
		c.CLI("rule", "expect", "allow", "--from", "tag:till", "--to", "10.99.0.5:443")
		awaitRest(lab, c.Gateway)
	}
	alternate := func(there, back string) func(*contestant) int {
		return func(c *contestant) int {
			for i := range changes {
				c.CLI(strings.Fields([]string{there, back}[i%2])...)
				lab.Observe(300 * time.Millisecond) // until the filter is compiled
			}
			return changes
		}
	}
	enrolMany := func(c *contestant) int {
		c.enrol(t, fleet, 200, "till")
		return 1
	}
	addMany := func(c *contestant) int {
		c.addDevices(t, 5000, "till")
		awaitRest(lab, c.Gateway)
		return 1
	}
	var table labtest.Table
	table.Row("change", "CPU ms", "of the last build", "ratio")
	for _, row := range []struct {
		name   string
		change func(*contestant) (times int)
		ratio  float64 // the target, as a multiple of the last build's CPU time
		more   float64 // so many ms more than the last build also meet the target
	}{
		{"one device", alternate("device set device7 --tag x", "device set device7 --untag x"), 1.5, 10},
		{"a rule", alternate("rule default --networks deny", "rule default --networks allow"), 1.5, 10},
		{"a setting", alternate("cluster set device-allowed-ips cluster", "cluster set device-allowed-ips 10.0.0.0/8"), 1.5, 10},
		{"200 enrolments", enrolMany, 1.2, 0},
		{"5,000 devices", addMany, 1.2, 0},
	} {
		cpu := map[string][]float64{}
		for range rounds {
			for _, c := range contestants {
				was := c.Process.Usage().CPU
				times := row.change(c)
				cpu[c.build] = append(cpu[c.build], 1000*(c.Process.Usage().CPU-was).Seconds()/float64(times))
			}
			slices.Reverse(contestants)
		}
		each := ratios(cpu["this"], cpu["last"])
		table.Row(row.name, medianAndRange(cpu["this"]), medianAndRange(cpu["last"]), medianAndRange(each))
		median := func(v []float64) float64 { return slices.Sorted(slices.Values(v))[len(v)/2] }
		lab.Report(median(each) <= row.ratio || median(cpu["this"]) <= median(cpu["last"])+row.more,
			"%s: %.2f times the CPU time of the last build, target %.1f times or %.0f ms more", row.name, median(each), row.ratio, row.more)
	}
	t.Log(&table)
}

// enrol enrols n devices with a tag, 20 at a time.
func (c *contestant) enrol(t *testing.T, from *labtest.Node, n int, tag string) {
	key, err := control.ParseEnrolKey(strings.TrimSpace(c.CLI("enrol-key", "create", "--uses", fmt.Sprint(n), "--tag", tag)))
	if err != nil {
		t.Fatal(err)
	}
	var g errgroup.Group
	g.SetLimit(20)
	for range n {
		g.Go(func() error { return enrolOnce(from, key) })
	}
	if err := g.Wait(); err != nil {
		t.Fatal(err)
	}
	c.lab.Observe(time.Second) // until the filter has the devices
}

// enrolOnce enrols a new device. It tries again after a refused connection, because the port limits their rate.
func enrolOnce(from *labtest.Node, key control.EnrolKey) (err error) {
	private, _ := vpntest.NewKey()
	preshared, _ := vpntest.NewKey()
	request := control.NewDeviceRequest(private, preshared, &key, control.Report{Hostname: "till"})
	ask := func() error {
		conn, err := from.Dial(netip.MustParseAddrPort(key.Addresses[0]), 10*time.Second)
		if err != nil {
			return err
		}
		defer conn.Close()
		answer, err := control.AskDevice(tls.Client(conn, control.TLSConfig(key.Pin)), request, nil)
		if err == nil && answer.State != control.DeviceActive {
			return fmt.Errorf("the device is %q, want %q", answer.State, control.DeviceActive)
		}
		return err
	}
	for range 30 {
		if err = ask(); err == nil {
			break
		}
		time.Sleep(time.Second) // until the port admits more connections
	}
	return err
}
