//go:build lab

package lab_test

import (
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
	"gatemesh/node/lab/labtest"
)

var assessedClusters = flag.Int("lab.assessments", 2, "random clusters in TestLabAssessment, from -lab.seed on")

// killRecovery is how long devices get to recover from a kill that may harm them. It covers a client's new handshake after 15 s.
const killRecovery = 22 * time.Second

// safeBySeed names gateways whose loss must get a "yes", so that a run cannot pass with "no" alone. With both seeds, g1 is the only
// exit and has room for all devices, whose files all name g1.
var safeBySeed = map[uint64]string{1: "g2", 2: "g2"}

// TestLabAssessment builds random clusters, kills each gateway in turn, and compares what stock clients reach before and after
// with what the gateways had predicted. A "yes" is never wrong.
func TestLabAssessment(t *testing.T) {
	for i := range uint64(*assessedClusters) {
		t.Run(fmt.Sprint("seed ", *chaosSeed+i), func(t *testing.T) {
			patient(t)
			newRandomCluster(t, *chaosSeed+i).killEach(safeBySeed[*chaosSeed+i])
		})
	}
}

// randomCluster has standbys, capacities, exits, routers, files with and without backup gateways, and perhaps a dead gateway.
type randomCluster struct {
	t        *testing.T
	lab      *labtest.Lab
	rnd      *rand.Rand
	gws      []*labtest.Gateway
	capacity map[string]int // by gateway
	devices  []*labtest.Device
	targets  []netip.Addr
	baseline map[string]bool // what works while no gateway is killed but the gateway that stays dead; see probe
}

func newRandomCluster(t *testing.T, seed uint64) *randomCluster {
	c := &randomCluster{
		t:        t,
		lab:      newLab(t),
		rnd:      rand.New(rand.NewPCG(seed, 31)),
		capacity: map[string]int{},
		targets:  []netip.Addr{inner},
	}
	c.startGateways()
	for i := range c.rnd.IntN(3) {
		c.addNetwork(fmt.Sprint("lan", i))
	}
	for i := range 2 + c.rnd.IntN(4) {
		c.addDevice(fmt.Sprint("d", i+1))
	}
	c.lab.Eventually(recoverLimit, "all devices reach everything", func() bool {
		c.baseline = c.probe()
		return len(c.baseline) == len(c.devices)*len(c.targets)
	})
	if len(c.gws) > 2 && c.chance(35) {
		c.kill(c.gws[c.rnd.IntN(len(c.gws))])
		for _, what := range c.missing(c.baseline, killRecovery) {
			delete(c.baseline, what)
		}
	}
	return c
}

func (c *randomCluster) chance(percent int) bool { return c.rnd.IntN(100) < percent }

// startGateways starts two to five gateways. Most are on the LAN, and the first always is.
func (c *randomCluster) startGateways() {
	small := c.chance(25)
	for i := range 2 + c.rnd.IntN(4) {
		name := fmt.Sprint("g", i+1)
		networks := labtest.Internet
		if i == 0 || c.chance(75) {
			networks |= labtest.LAN
		}
		g := c.lab.Node(name, networks, i+1).Gateway(name, 0)
		g.OwnBootID()
		c.gws = append(c.gws, g)
		c.capacity[name] = 100
		if small {
			c.capacity[name] = 3
		}
	}
	startCluster(c.lab, c.gws, func(g *labtest.Gateway) []string {
		flags := []string{"--name", g.Name, "--capacity", fmt.Sprint(c.capacity[g.Name])}
		if g != c.gws[0] && c.chance(20) {
			flags = append(flags, "--standby")
		}
		c.t.Log(flags, "on the LAN:", g.LAN.IsValid())
		return flags
	})
}

// addNetwork adds a server behind some gateways, of which at least one is on the LAN.
func (c *randomCluster) addNetwork(name string) {
	server := c.lab.Host(name).LAN
	exits := []int{1, 2, 2, 3}[c.rnd.IntN(4)]
	attached := false // an exit is on the LAN
	var via []string
	for _, i := range c.rnd.Perm(len(c.gws)) {
		if len(via) < exits || !attached {
			via = append(via, c.gws[i].Name)
			attached = attached || c.gws[i].LAN.IsValid()
		}
	}
	c.gws[0].CLI("network", "add", name, server.String()+"/32", "--via", strings.Join(via, ","), "--probe", server.String())
	c.t.Log(name, server, "via", via)
	c.targets = append(c.targets, server)
}

func (c *randomCluster) addDevice(name string) {
	g := c.gws[c.rnd.IntN(len(c.gws))]
	router := labtest.Routers[c.rnd.IntN(len(labtest.Routers))]
	var flags []string
	if c.chance(25) {
		flags = []string{"--no-backup-gateways"}
	}
	d := c.lab.Home(name, router).Device(g.AddDevice(name, flags...))
	waitEnrolled(c.lab, c.gws)
	if err := d.Up(); err != nil {
		c.t.Fatal(err)
	}
	c.t.Logf("%s: %s, file of %s %v", name, router, g.Name, flags)
	c.devices = append(c.devices, d)
}

func (c *randomCluster) living() []*labtest.Gateway {
	return slices.DeleteFunc(slices.Clone(c.gws), func(g *labtest.Gateway) bool { return g.Process.Ended() })
}

// kill ends a gateway's process, or silences its whole host.
func (c *randomCluster) kill(g *labtest.Gateway) {
	silently := c.chance(30)
	c.t.Logf("%s killing %s; silently: %v", clock(), g.Name, silently)
	if silently {
		g.Loss(100, 100)
	}
	g.Kill()
	c.lab.Eventually(recoverLimit, g.Name+" has ended", g.Process.Ended)
}

// probe returns the set of things that work, such as "d1 reaches 198.51.100.200".
func (c *randomCluster) probe() map[string]bool {
	var all sync.WaitGroup
	var mu sync.Mutex // guards works
	works := map[string]bool{}
	for i, d := range c.devices {
		all.Go(func() {
			for _, target := range c.targets {
				p := d.Ping(target, 2*pingEvery)
				c.lab.Observe(300 * time.Millisecond)
				if len(p.Stop().Replies) > 0 {
					mu.Lock()
					works[fmt.Sprintf("d%d reaches %s", i+1, target)] = true
					mu.Unlock()
				}
			}
		})
	}
	all.Wait()
	return works
}

// missing probes until all of want works, at most for limit. It returns what does not work then.
func (c *randomCluster) missing(want map[string]bool, limit time.Duration) (lost []string) {
	c.lab.Within(limit, func() bool {
		works := c.probe()
		lost = slices.DeleteFunc(slices.Sorted(maps.Keys(want)), func(what string) bool { return works[what] })
		return len(lost) == 0
	})
	return lost
}

// overloaded reports whether the gateways serve more devices than their capacities add up to.
func (c *randomCluster) overloaded() bool {
	room := 0
	for _, g := range c.living() {
		all := g.Gateways()
		room += c.capacity[g.Name] - all[slices.IndexFunc(all, func(i labtest.GatewayInfo) bool { return i.Name == g.Name })].Sessions
	}
	return room < 0
}

// predict returns the most hopeful answer of all living gateways.
func (c *randomCluster) predict(victim string) (loss api.GatewayLoss) {
	for _, g := range c.living() {
		client := rpc.NewClient(g.Socket())
		o, err := api.ShowOverview.Call(c.t.Context(), client, "", nil)
		client.Close()
		if err != nil {
			c.t.Fatalf("ShowOverview at %s: %v", g.Name, err)
		}
		i := slices.IndexFunc(o.Losses, func(l api.GatewayLoss) bool { return l.Gateway == victim })
		if i < 0 {
			c.t.Fatalf("%s predicts the losses %+v, want one for %s", g.Name, o.Losses, victim)
		}
		if o.CanLoseOne && !o.Losses[i].Safe {
			c.t.Errorf("%s says that the cluster can lose any gateway, despite %+v", g.Name, o.Losses[i])
		}
		if !loss.Safe {
			loss = o.Losses[i]
		}
	}
	return loss
}

// killEach kills each living gateway, compares the outcome with the prediction, and starts the gateway again. The answer
// for the gateway named safe must become "yes".
func (c *randomCluster) killEach(safe string) {
	living := c.living()
	for i, g := range living {
		if lost := c.missing(c.baseline, recoverLimit); len(lost) > 0 {
			c.t.Fatalf("before the kill of %s, these do not work: %q", g.Name, lost)
		}
		c.lab.Observe(5 * time.Second) // probes of exits take 4 s to fail
		if g.Name == safe {            // paths to a restarted gateway may need a keepalive to open
			c.lab.Eventually(recoverLimit, "yes for "+safe, func() bool { return c.predict(safe).Safe })
		}
		before := c.probe()
		predicted := c.predict(g.Name)
		limit := killRecovery
		maps.Copy(before, c.baseline)
		if predicted.Safe {
			limit = recoverLimit
		}
		c.kill(g)
		lost := c.missing(before, limit)
		if !c.lab.Within(limit, func() bool { return !c.overloaded() }) {
			lost = append(lost, "capacity")
		}
		if predicted.Safe {
			c.lab.Must(len(lost) == 0, "yes: without %s none of %d things fails: %q", g.Name, len(before), lost)
		} else {
			c.lab.Must(len(lost) > 0, "no: %s: %q", predicted.Reason, lost)
		}
		if i < len(living)-1 {
			g.Loss(0, 0)
			g.Start()
			waitOneCluster(c.lab, living)
		}
	}
}
