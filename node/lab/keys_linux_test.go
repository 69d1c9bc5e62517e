//go:build lab

package lab_test

import (
	"strings"
	"testing"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/lab/labtest"
)

// settled reports whether all gateways have and use a single key of each kind.
func settled(gws []*labtest.Gateway) bool {
	for _, g := range gws {
		var r api.KeyRing
		if g.TryJSON(&r, "key", "status") != nil || len(r.Keys) != 2 {
			return false
		}
		for _, k := range r.Keys {
			if k.Used != k.Of || k.Of != len(gws) {
				return false
			}
		}
	}
	return true
}

// TestLabRotate rotates both keys under pinging clients, once while a gateway is offline, and twice without waiting for
// it. No ping is lost, and the gateway returns by itself.
func TestLabRotate(t *testing.T) {
	patient(t)
	lab := newLab(t)
	gws := threeGateways(t, lab)
	away := gws[2]
	away.Stop()
	clients := addClients(t, lab, gws[0], 20)
	connect(t, lab, clients)
	lab.Observe(2 * time.Second)
	p := startPings(lab, clients)
	began := time.Now()
	var table labtest.Table
	table.Row("rotation", "in use at those present", "one cluster after the start", "one key everywhere")
	for i := range size(2, 6) {
		rotations := 1
		var flags []string
		if i%2 == 1 {
			rotations = 2
			flags = []string{"--force", away.Name}
		}
		from := time.Now()
		for range rotations {
			for _, kind := range []string{"gossip", "cluster"} {
				gws[0].CLI(append([]string{"key", "rotate", kind}, flags...)...)
			}
			lab.Eventually(recoverLimit, "the new keys are in use", func() bool {
				var r api.KeyRing
				gws[1].JSON(&r, "key", "status")
				usedByBoth := r.Keys[0].State == api.KeyInUse && r.Keys[0].Used == 2
				return usedByBoth && (flags == nil || len(r.Keys) == 2)
			})
		}
		used := time.Since(from)
		away.Start()
		one := waitOneCluster(lab, gws)
		from = time.Now()
		lab.Eventually(recoverLimit, "one key of each kind", func() bool { return settled(gws) })
		table.Row(i+1, labtest.Round(used), labtest.Round(one), labtest.Round(time.Since(from)))
		if i+1 < size(2, 6) {
			away.Stop()
			lab.Observe(time.Second)
		}
	}
	lab.Observe(2 * time.Second)
	p.waitBack(time.Now(), everyClient)
	lost := 0
	for _, log := range p.stop() {
		lost += log.LostSince(began)
	}
	t.Log(&table)
	lab.Must(lost == 0, "0 pings lost while keys are replaced and a gateway comes and goes: %d", lost)
}

// TestLabEvict evicts a gateway that serves clients. The others refuse it within a second and serve its clients, and it
// stops. Neither its old keys nor a restart without its eviction record let it in.
func TestLabEvict(t *testing.T) {
	patient(t)
	lab := newLab(t)
	gws := threeGateways(t, lab)
	clients := addClients(t, lab, gws[0], 9)
	connect(t, lab, clients)
	old := gws[0].Key()
	victim, rest := gws[2], gws[:2]
	_, serving := servingGateways(t, gws, clients)
	p := startPings(lab, clients)
	lab.Observe(time.Second)
	victim.Process.MayEnd()
	at := time.Now()
	gws[0].CLI("gateway", "evict", victim.Name, "--yes")
	refused := lab.Eventually(recoverLimit, "refused by all others", func() bool {
		for _, g := range rest {
			if s := g.Status(); s.Gateways != 2 || len(g.Gateways()) != 2 {
				return false
			}
		}
		return true
	})
	p.waitBack(at, func(c *labtest.Client) bool { return serving[c] == 2 })
	ended := lab.Eventually(recoverLimit, "the evicted gateway has ended", victim.Process.Ended)
	lab.Observe(time.Second)
	var gaps labtest.Durations
	end := time.Now()
	for i, log := range p.stop() {
		if gap, _ := log.Gap(at, end); serving[clients[i]] == 2 {
			gaps = append(gaps, gap)
		}
	}
	lab.Must(len(gaps) > 0, "the evicted gateway had clients: %d", len(gaps))
	if after, _ := servingGateways(t, gws, clients); after[2] != 0 {
		t.Errorf("%d clients still send to the evicted gateway", after[2])
	}
	lab.Eventually(recoverLimit, "new keys", func() bool { return settled(rest) })

	for _, forget := range []string{"--forget-eviction=false", "--forget-eviction"} {
		earlier := len(victim.Process.Log())
		victim.Start("--key", old, "--join", gws[0].Addr.String(), forget)
		victim.Process.MayEnd()
		lab.Eventually(recoverLimit, "the evicted gateway has ended again", victim.Process.Ended)
		if log := victim.Process.Log()[earlier:]; !strings.Contains(log, "this gateway was evicted from its cluster") {
			t.Errorf("with %s, the gateway's log does not say that it was evicted:\n%s", forget, log)
		}
		if !oneCluster(rest) {
			t.Errorf("after a start with %s, the others are no longer a cluster of two", forget)
		}
	}
	fresh := lab.Gateway("gw4")
	fresh.Start("--key", old, "--join", gws[1].Addr.String())
	fresh.Process.MayEnd()
	lab.Eventually(recoverLimit, "a stranger with the old key has ended", fresh.Process.Ended)
	if log := fresh.Process.Log(); !strings.Contains(log, "has another key") {
		t.Errorf("the stranger's log does not say that the cluster has another key:\n%s", log)
	}
	lab.Measure(refused <= time.Second, "refused by all others ≤ 1 s after the command: %v; it ended %v later; its clients' gap p50 %v max %v",
		refused, ended, gaps.P(.5), gaps.P(1))
}
