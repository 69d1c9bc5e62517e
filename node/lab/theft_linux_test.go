//go:build lab

package lab_test

import (
	"context"
	"fmt"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/node/api"
	"gatemesh/node/lab/labtest"
	"gatemesh/vpn/agent"
	"gatemesh/vpn/agent/control"
)

// TestLabTheftDrill follows docs/operations.md: it takes the signing key offline, loses a gateway, evicts it, and retires the old
// WireGuard key. Twenty clients of ours follow by themselves, five of which were off. Only the stock devices are left to renew.
func TestLabTheftDrill(t *testing.T) {
	const n, off = 20, 5
	lab, dir := newLab(t), t.TempDir()
	gws := threeGateways(t, lab)
	admin, lost, signing := gws[0], gws[2], filepath.Join(dir, "signing.key")
	admin.CLI("key", "rotate", "signing", "--out", signing, "--spare", filepath.Join(dir, "spare.key"))
	connect(t, lab, addClients(t, lab, admin, 2))
	key, err := control.ParseEnrolKey(strings.TrimSpace(admin.CLI("enrol-key", "create", "--uses", strconv.Itoa(n))))
	if err != nil {
		t.Fatal(err)
	}
	site := lab.Node("site", labtest.Internet, 100)
	start := func(from, to int, key *control.EnrolKey) (clients []*fleetClient, stop func()) {
		ctx, cancel := context.WithCancel(t.Context())
		var running errgroup.Group
		for i := from; i < to; i++ {
			c := newFleetClient(t, site, fmt.Sprint("kiosk", i), filepath.Join(dir, strconv.Itoa(i)), key)
			clients = append(clients, c)
			running.Go(func() error { return c.Run(ctx) })
		}
		stop = func() {
			cancel()
			if err := running.Wait(); err != nil {
				t.Error(err)
			}
		}
		t.Cleanup(stop)
		lab.Eventually(time.Minute, "the clients connect", func() bool { return connected(clients) == to-from })
		return clients, stop
	}
	on, _ := start(off, n, &key)
	away, stop := start(0, off, &key)
	lab.Observe(2 * time.Second)
	stop()
	for _, c := range away {
		_ = c.store.Close()
	}
	old := on[0].store.State().WorkingKey
	follow := func(what string, clients []*fleetClient) {
		took := lab.Eventually(time.Minute, what, func() bool {
			return !slices.ContainsFunc(clients, func(c *fleetClient) bool {
				return c.store.State().WorkingKey == old || c.Status(t.Context()).State != agent.Connected
			})
		})
		t.Logf("%s after %v", what, took.Round(time.Millisecond))
	}

	lost.Kill()
	_, err = admin.TryCLI("gateway", "evict", "--yes", lost.Name)
	lab.Must(err != nil, "an eviction without the signing key is refused: %v", err)
	report := admin.CLI("gateway", "evict", "--signing-key", signing, "--yes", lost.Name)
	lab.Must(strings.Contains(report, "device1, device2"), "the eviction lists the stock devices")
	follow("the running clients use the new key", on)
	away, _ = start(0, off, nil)
	follow("the clients that were off use the new key", away)
	lab.Eventually(recoverLimit, "only the stock devices need a new file", func() bool {
		var all []api.Eviction
		gws[1].JSON(&all, "gateway", "evicted")
		return len(all) == 1 && slices.Equal(all[0].Files, []string{"device1", "device2"})
	})
	admin.CLI("key", "retire", "wireguard", "--force")
	lab.Observe(2 * time.Second)
	follow("all clients are connected without the old key", append(on, away...))
}
