//go:build lab

package lab_test

import (
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/node/lab/labtest"
)

// TestLabUserspace runs three gateways without privileges as processes on one machine. Stock clients reach a TCP server
// through them, also when steered, and after a kill.
func TestLabUserspace(t *testing.T) {
	lab := newLab(t)
	machine := lab.Node("machine", labtest.Internet, 1)
	server := netip.MustParseAddrPort("203.0.113.9:7")
	if err := machine.AddAddress("lo", netip.PrefixFrom(server.Addr(), 32)); err != nil {
		t.Fatal(err)
	}
	machine.Echo(server)

	var gws []*labtest.Gateway
	public := func(i int) netip.AddrPort { return netip.AddrPortFrom(machine.Addr, uint16(51821+i)) }
	mesh := func(i int) string { return fmt.Sprintf("127.0.0.1:%d", 7946+i) }
	for i := range 3 {
		g := machine.Gateway(fmt.Sprintf("gw%d", i+1), nobody)
		flags := []string{"--name", g.Name, "--listen", fmt.Sprintf(":%d", public(i).Port()), "--public", public(i).String(), "--mesh", mesh(i)}
		if i > 0 {
			flags = append(flags, "--key", gws[0].Key(), "--join", mesh(0))
		}
		g.Start(flags...)
		g.WaitReady()
		gws = append(gws, g)
	}
	waitOneCluster(lab, gws)
	for _, g := range gws {
		if plane := g.Status().Dataplane; plane != "userspace" {
			t.Errorf("without privileges %s has the data plane %q, want userspace", g.Name, plane)
		}
	}

	var table labtest.Table
	table.Row("client", "first answer", "served by", "answered after the kill (in turn)")
	serving := func(c *labtest.Client) int {
		return slices.IndexFunc([]int{0, 1, 2}, func(i int) bool { return public(i) == c.Endpoint() })
	}
	var clients []*labtest.Client
	first := make(map[*labtest.Client]time.Duration)
	for i := range 3 {
		c := lab.Client(fmt.Sprintf("device%d", i+1), gws[0].AddDevice(fmt.Sprintf("device%d", i+1)))
		c.Up()
		begin := time.Now()
		waitAnswer(lab, c, server)
		first[c] = time.Since(begin)
		clients = append(clients, c)
	}
	victim := -1
	served := make(map[*labtest.Client]int)
	for _, c := range clients {
		served[c] = serving(c)
		if served[c] > 0 {
			victim = served[c]
		}
	}
	if victim < 0 {
		t.Fatal("no client was steered away from gateway 1")
	}
	// The clients that lose their gateway are asked first.
	slices.SortStableFunc(clients, func(a, b *labtest.Client) int {
		switch {
		case served[a] == victim && served[b] != victim:
			return -1
		case served[b] == victim && served[a] != victim:
			return 1
		}
		return 0
	})
	at := gws[victim].Kill()
	var back labtest.Durations
	for _, c := range clients {
		waitAnswer(lab, c, server)
		took := time.Since(at)
		table.Row(c.Name, first[c], gws[served[c]].Name, took)
		if served[c] != victim {
			continue
		}
		back = append(back, took)
		if now := serving(c); now < 0 || now == victim {
			t.Errorf("%s sends to gateway %d after the kill of gateway %d, want a running gateway", c.Name, now, victim)
		}
	}
	t.Log(&table)
	lab.Measure(back.P(1) <= time.Second, "a TCP server answers ≤ 1 s after the kill of the gateway on the way: %v", back)
}

// waitAnswer opens connections to an echo server until one is answered. It gives each little time, because a lost SYN
// is sent again only after a second.
func waitAnswer(lab *labtest.Lab, c *labtest.Client, server netip.AddrPort) {
	lab.Eventually(recoverLimit, c.Name+" reaches the server", func() bool {
		_, err := c.Ask(server, 100*time.Millisecond)
		return err == nil
	})
}

// The userspace data plane opens its devices' connections from the gateway's own address. The admin port must still tell the
// devices apart, or the wrong passwords of one device would lock out the owners of all others.
func TestLabUserspaceLocksOutOneDevice(t *testing.T) {
	const password = "korrekt pferd"
	testenv.NeedPrograms(t, "curl")
	lab := newLab(t)
	machine := lab.Node("machine", labtest.Internet, 1)
	page := netip.MustParseAddrPort("203.0.113.9:7443")
	if err := machine.AddAddress("lo", netip.PrefixFrom(page.Addr(), 32)); err != nil {
		t.Fatal(err)
	}
	g := machine.Gateway("gw", nobody)
	g.Start("--public", netip.AddrPortFrom(machine.Addr, 51820).String(), "--admin", page.String())
	g.WaitReady()
	file := filepath.Join(t.TempDir(), "password")
	if err := os.WriteFile(file, []byte(password), 0o600); err != nil {
		t.Fatal(err)
	}
	g.CLI("user", "add", "--password", "file:"+file, "anna")
	g.CLI("rule", "allow", "--from", "devices", "--to", page.Addr().String()+":tcp/7443")
	logIn := func(c *labtest.Client, password string) string {
		out, _ := c.Try("", "curl", "-skm", "20", "--noproxy", "*", "--json", `{"name":"anna","password":"`+password+`"}`, "https://"+page.String()+"/api/v1/login")
		return out
	}
	thief, owner := lab.Client("thief", g.AddDevice("thief")), lab.Client("owner", g.AddDevice("owner"))
	thief.Up()
	owner.Up()
	lab.Eventually(time.Minute, "the thief is locked out", func() bool { return strings.Contains(logIn(thief, "a wrong guess"), "too many wrong passwords") })
	if answer := logIn(owner, password); !strings.Contains(answer, `"role":"user"`) {
		t.Errorf("the owner of another device cannot log in: %s", answer)
	}
}
