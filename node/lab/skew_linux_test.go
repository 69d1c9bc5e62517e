//go:build lab

package lab_test

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"

	"gatemesh/node/lab/labtest"
)

// Gateways of this version and of the next one form a cluster. Both replicate to each other, this version passes on
// unknown records unchanged, and nothing new is written while a gateway does not understand it. Then one gateway is
// updated, and downgraded again, until a new feature restricts access.
func TestLabVersions(t *testing.T) {
	patient(t)
	lab := newLab(t)
	a, b, c := lab.Gateway("a"), lab.Gateway("b"), lab.Gateway("c")
	a.Update(true)
	c.Update(true)
	write := func(g *labtest.Gateway, value string) {
		if err := os.WriteFile(filepath.Join(g.Data, "next"), []byte(value), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	waitLogged := func(g *labtest.Gateway, text string) {
		t.Helper()
		lab.Eventually(recoverLimit, g.Name+" logs "+text, func() bool { return strings.Contains(g.Process.Log(), text) })
	}

	// The next version founds the cluster, and this version joins.
	a.Start("--name", "a")
	a.WaitReady()
	write(a, "blue")
	waitLogged(a, `msg="next is written" value=blue`)
	b.Start("--name", "b", "--key", a.Key(), "--join", a.Addr.String())
	b.WaitReady()
	a.AddDevice("from-next")
	b.AddDevice("from-now")
	waitBothDevices := func(g *labtest.Gateway) {
		t.Helper()
		lab.Eventually(recoverLimit, g.Name+" has what both wrote", func() bool { return len(g.Devices()) == 2 })
	}
	waitBothDevices(a)
	waitBothDevices(b)
	lab.Eventually(recoverLimit, "a link that talks the common version", func() bool {
		return slices.ContainsFunc(a.Gateways(), func(g labtest.GatewayInfo) bool {
			return g.Name == "b" && g.Protocol == 8 && g.Format == 3
		})
	})
	wantVersions(t, a, versions{Protocol: "8-9", Format: 4, Older: []string{"b"}})
	wantVersions(t, b, versions{Protocol: "8", Format: 3})
	write(a, "green")
	waitLogged(a, "which is not understood by b")

	// Unknown records pass through this version.
	a.Stop()
	c.Start("--name", "c", "--key", b.Key(), "--join", b.Addr.String())
	c.WaitReady()
	waitLogged(c, `msg="next is known" all="next blue, gateway blue, setting blue"`)
	waitBothDevices(c)

	// An update and a downgrade.
	b.Stop()
	b.Update(true)
	b.Start()
	b.WaitReady()
	a.Start()
	a.WaitReady()
	waitLogged(a, `msg="next is written" value=green`)
	waitLogged(c, `msg="next is known" all="next green, gateway green, setting green"`)
	lab.Eventually(recoverLimit, "a link that talks the new version", func() bool {
		return slices.ContainsFunc(a.Gateways(), func(g labtest.GatewayInfo) bool { return g.Name == "b" && g.Protocol == 9 })
	})
	b.Stop()
	b.Update(false)
	b.Start()
	b.WaitReady()
	waitBothDevices(b)
	if s := b.Status(); s.Format != 3 {
		t.Errorf("after the downgrade b has the format %d, want 3", s.Format)
	}
	write(c, "red")
	waitLogged(c, "which is not understood by b")

	// Once a feature restricts access, this version neither returns nor joins.
	b.Stop()
	b.Update(true)
	b.Start()
	b.WaitReady()
	write(c, "restricted")
	waitLogged(b, `all="next restricted`)
	b.Stop()
	b.Update(false)
	b.Start()
	b.Process.MayEnd()
	waitLogged(b, "nothing was changed; install gatemesh")
	d := lab.Gateway("d")
	d.Start("--name", "d", "--key", a.Key(), "--join", a.Addr.String())
	d.Process.MayEnd()
	waitLogged(d, "data format 4")
	if b.Ready() || d.Ready() {
		t.Errorf("ready: b %v, d %v; want neither", b.Ready(), d.Ready())
	}
}

// versions is a part of a gateway's status.
type versions struct {
	Protocol string
	Format   int
	Older    []string // the names of the gateways with an older version
}

func wantVersions(t *testing.T, g *labtest.Gateway, want versions) {
	t.Helper()
	s := g.Status()
	got := versions{Protocol: s.Protocol, Format: s.Format, Older: s.Older}
	if diff := cmp.Diff(want, got, cmpopts.EquateEmpty()); diff != "" {
		t.Errorf("status of %s (-want +got):\n%s", g.Name, diff)
	}
}
