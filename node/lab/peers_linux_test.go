//go:build lab

package lab_test

import (
	"encoding/json"
	"fmt"
	"maps"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/node/lab/labtest"
)

// peersLimit ends the wait for bench/peers in an emulated machine.
const peersLimit = 15 * time.Minute

// bounds are the values that a figure can have on any machine, however slow or busy.
type bounds struct{ min, max float64 }

var (
	positive = bounds{1e-9, 1e9}
	percent  = bounds{0, 100}

	// No processor is faster than these. A figure beyond them has missed a part of the work.
	secondsPerGB       = bounds{0.1, 1e9}
	packetsPerCPUMilli = bounds{1e-9, 5000}
	microsPerHandshake = bounds{40, 1e9}
)

// TestLabPeersKernel runs bench/peers in an emulated machine, whose kernel has WireGuard. Its figures say nothing about
// speed.
func TestLabPeersKernel(t *testing.T) {
	if *kernelRelease == "" {
		t.Skip("-lab.kernel names no release")
	}
	lab := newLab(t)
	peers, client := peersPrograms(t)
	m := lab.Machine("guest", 1, labtest.MachineConfig{
		Release: *kernelRelease,
		Card:    "virtio-net-pci",
		Cores:   2,
		Modules: []string{"veth", "wireguard"},
		Programs: []string{
			peers, client, "conntrack", "ethtool", "ip", "iperf3", "nft", "ping", "ss", "sysctl", "taskset", "wg",
		},
	})
	m.Run(`(peers -wireguard-go /bin/wireguard-go -only kernel -parts 'unmerged,bulk,fleet saturated,handshakes' \
		-rounds 1 -seconds 3 -fleet 10 -devices 128 -handshakes 128 -json /tmp/json
		touch /tmp/done) </dev/null >/tmp/log 2>&1 &`)
	lab.Eventually(peersLimit, "peers has ended", func() bool {
		lab.Observe(2 * time.Second)
		return strings.Contains(m.Run("ls /tmp"), "done")
	})
	t.Log(m.Run("cat /tmp/log"))
	checkPeers(t, m.Run("cat /tmp/json"), "kernel", map[string]bounds{
		"tcp 1 up unmerged Mb/s":   positive,
		"tcp 1 down unmerged Mb/s": positive,
		"bulk up Mb/s":             positive,
		"bulk down Mb/s":           positive,
		"bulk up s/GB":             secondsPerGB,
		"bulk down s/GB":           secondsPerGB,
		"fleet saturated, 10 devices, packets/CPU ms": packetsPerCPUMilli,
		"fleet, 10 devices, round trip µs":            positive,
		"first handshake, 128 devices, µs":            microsPerHandshake,
		"handshake, 128 devices, µs":                  microsPerHandshake,
	})
}

// TestLabPeersPaths checks that bench/peers measures each data path.
func TestLabPeersPaths(t *testing.T) {
	labtest.SkipUnlessLong(t, "it takes a minute")
	testenv.NeedRoot(t)
	peers, client := peersPrograms(t)
	program, err := labtest.Gatemesh()
	if err != nil {
		t.Fatal(err)
	}
	var log strings.Builder
	cmd := exec.CommandContext(t.Context(), peers, "-program", program, "-wireguard-go", client, "-short",
		"-only", "gatemesh,offload,userspace,trunk", "-parts", "bulk,fleet saturated", "-fleet", "10", "-json", "-")
	cmd.Stderr = &log
	out, err := cmd.Output()
	t.Log(&log)
	if err != nil {
		t.Fatalf("peers: %v", err)
	}
	want := map[string]bounds{
		"bulk up Mb/s":   positive,
		"bulk down Mb/s": positive,
		"bulk up s/GB":   secondsPerGB,
		"bulk down s/GB": secondsPerGB,
		"fleet saturated, 10 devices, packets/CPU ms": packetsPerCPUMilli,
		"fleet saturated, 10 devices, loss %":         percent,
		"fleet, 10 devices, round trip µs":            positive,
	}
	checkPeers(t, string(out), "userspace", want)
	checkPeers(t, string(out), "trunk", want)
	const throughTUN = "fleet saturated, 10 devices, through the TUN %"
	want[throughTUN] = positive
	checkPeers(t, string(out), "gatemesh", want)
	want[throughTUN] = bounds{0, 1e9} // offload is optional in the kernel
	checkPeers(t, string(out), "offload", want)
}

// peersPrograms returns the paths of bench/peers and of its client.
func peersPrograms(t *testing.T) (peers, client string) {
	t.Helper()
	peers, err := labtest.Peers()
	if err != nil {
		t.Fatal(err)
	}
	client, err = labtest.Module.Path()
	if err != nil {
		t.Fatal(err)
	}
	return peers, client
}

// checkPeers checks that the JSON of bench/peers has no failure, and exactly these figures for a gateway.
func checkPeers(t *testing.T, text, gateway string, want map[string]bounds) {
	t.Helper()
	var result struct {
		Failed  []string
		Samples []struct {
			Gateway string
			Metric  string
			Value   float64
		}
	}
	if err := json.Unmarshal([]byte(text), &result); err != nil {
		t.Fatalf("decode the result: %v\n%s", err, text)
	}
	for _, failure := range result.Failed {
		t.Error(failure)
	}
	missing := maps.Clone(want)
	for _, s := range result.Samples {
		if s.Gateway != gateway {
			continue
		}
		delete(missing, s.Metric)
		figure := fmt.Sprintf("%s: %s is %g", gateway, s.Metric, s.Value)
		switch b, ok := want[s.Metric]; {
		case !ok:
			t.Errorf("%s, want no such figure", figure)
		case s.Value < b.min:
			t.Errorf("%s, want at least %g", figure, b.min)
		case s.Value > b.max:
			t.Errorf("%s, want at most %g", figure, b.max)
		}
	}
	for _, metric := range slices.Sorted(maps.Keys(missing)) {
		t.Errorf("%s: %s is missing", gateway, metric)
	}
}
