//go:build lab

package lab_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"gatemesh/node/lab/labtest"
)

// Gateways of 0.1.0 speak this build's protocol, but would ignore its restrictions. Whichever way the two meet, they do
// not form a cluster, and say which side to update.
func TestLabBuiltReleaseIsRefused(t *testing.T) {
	if !*buildReleases {
		t.Skip("it needs -lab.releases")
	}
	const first = "c907a08d" // 0.1.0

	t.Run("this build joins", func(t *testing.T) {
		c := newReleaseLab(t, t.TempDir())
		c.use(first)
		a, b := c.a, c.b
		a.Start("--name", "a")
		a.WaitReady()
		c.save("laptop.conf", "device add laptop")
		laptop := c.stock("laptop")
		connect(t, c.Lab, []*labtest.Client{laptop})

		b.Update(false)
		for range 2 { // the second start finds the data of the first
			b.Start("--name", "b", "--key", a.Key(), "--join", a.Addr.String())
			c.waitEnds(b, "the cluster runs version 0.1.0", "update the cluster's gateways first")
		}
		if _, err := laptop.PingOnce(inner, time.Second); err != nil {
			t.Errorf("after the refused join, the cluster does not answer its device: %v", err)
		}

		a.Stop()
		a.Update(false)
		a.Start()
		a.WaitReady()
		b.Start()
		waitOneCluster(c.Lab, []*labtest.Gateway{a, b})
	})

	t.Run("0.1.0 joins", func(t *testing.T) {
		c := newReleaseLab(t, t.TempDir())
		c.use(firstWithSets)
		c.a.Update(false)
		c.form()
		waitOneCluster(c.Lab, []*labtest.Gateway{c.a, c.b})
		key := c.a.Key()

		c.use(first)                                          // the members go on running their programs
		for i, member := range []*labtest.Gateway{c.a, c.b} { // of this build, and of 0.2.0
			old := c.Gateway(fmt.Sprint("old", i))
			old.Use(c.stolen.Program())
			old.Start("--name", old.Name, "--key", key, "--join", member.Addr.String())
			old.Process.MayEnd()
			c.waitLogs(old, "data format 2", "update this gateway to")
			if old.Ready() {
				t.Errorf("0.1.0 has joined at %s, want a refusal", member.Name)
			}
		}
	})

	t.Run("one gateway is updated", func(t *testing.T) {
		c := newReleaseLab(t, t.TempDir())
		c.use(first)
		a, b := c.a, c.b
		c.form()
		waitOneCluster(c.Lab, []*labtest.Gateway{a, b})

		a.Stop()
		a.Update(false)
		a.Start()
		c.waitFor(a, "status", "these gateways are refused, because the cluster requires data format 2: b")
		c.waitFor(a, "doctor", "the peer runs version", "update the older of the two gateways")
		c.waitFor(b, "doctor", "update this gateway to version")
		c.run(a, "rule set add tills 10.1.0.1")
		c.run(a, "device add meanwhile")
		c.Observe(2 * time.Second)
		if got := names(b); len(got) > 0 {
			t.Errorf("0.1.0 has received the devices %v, want no link", got)
		}

		// The last release is a way out, too.
		b.Stop()
		c.use(firstWithSets)
		b.Start()
		waitOneCluster(c.Lab, []*labtest.Gateway{a, b})
		c.waitFor(b, "device list", "meanwhile")
	})
}

// waitLogs waits until a gateway has logged all texts.
func (c *releaseLab) waitLogs(g *labtest.Gateway, texts ...string) {
	c.t.Helper()
	for _, text := range texts {
		c.Eventually(recoverLimit, g.Name+" logs "+text, func() bool { return strings.Contains(g.Process.Log(), text) })
	}
}

// waitEnds waits until a gateway has logged all texts, and has ended by itself.
func (c *releaseLab) waitEnds(g *labtest.Gateway, texts ...string) {
	c.t.Helper()
	g.Process.MayEnd()
	c.waitLogs(g, texts...)
	c.Eventually(recoverLimit, g.Name+" ends", g.Process.Ended)
}

// Gateways of 0.2.0 cannot merge a set that both sides of a split have replaced many times, and then exchange nothing any
// more. The update alone heals them.
func TestLabBuiltReleaseStuckPairHeals(t *testing.T) {
	if !*buildReleases {
		t.Skip("it needs -lab.releases")
	}
	c := newReleaseLab(t, t.TempDir())
	c.use(firstWithSets)
	a, b := c.a, c.b
	pair := []*labtest.Gateway{a, b}
	c.form()
	c.save("laptop.conf", "device add laptop")
	c.run(a, "rule set add feed 10.1.0.1")
	c.waitFor(b, "rule set list", "feed")

	const rounds = 11
	c.Cut([]*labtest.Node{a.Node}, []*labtest.Node{b.Node})
	for round := range rounds {
		c.write("feed.toml", feedFile(round))
		for _, g := range pair {
			c.run(g, "config apply --merge --yes "+c.path("feed.toml"))
		}
	}
	c.run(a, "device disable laptop")
	c.run(b, "device add only-at-b")
	c.Heal()

	for _, g := range pair {
		c.waitLogs(g, "too large")
	}
	if atA := strings.Join(names(a), " "); atA != "laptop" {
		t.Fatalf("a lists the devices %q before the update, want a pair that is stuck", atA)
	}

	for _, g := range pair {
		g.Stop()
		g.Update(false)
		g.Start()
		g.WaitReady()
	}
	waitOneCluster(c.Lab, pair)
	c.waitFor(a, "device list", "only-at-b")
	c.waitFor(b, "device list --state disabled", "laptop")

	// Both have the last list, and the set can be replaced again.
	for round := rounds - 1; round <= rounds; round++ {
		c.write("feed.toml", feedFile(round))
		if round == rounds {
			c.run(b, "config apply --merge --yes "+c.path("feed.toml"))
		}
		for _, g := range pair {
			c.Eventually(recoverLimit, fmt.Sprintf("%s has the members of round %d", g.Name, round), func() bool {
				_, err := c.try(g, "config", "diff", "--merge", c.path("feed.toml")) // fails if something differs
				return err == nil
			})
		}
	}
}

// feedFile returns a configuration file with a set of 500 members, none of which is in the file of another round.
func feedFile(round int) string {
	var members []string
	for i := range 500 {
		members = append(members, fmt.Sprintf(`"10.%d.%d.%d"`, 100+round, i/250, 1+i%250))
	}
	return fmt.Sprintf("format = 1\n[[set]]\nname = \"feed\"\nmembers = [%s]\n", strings.Join(members, ", "))
}
