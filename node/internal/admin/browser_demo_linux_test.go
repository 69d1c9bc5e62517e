//go:build lab && !race

package admin_test

import (
	"cmp"
	"os"
	"regexp"
	"strings"
	"testing"
)

// TestBrowserDemo opens the page of `gatemesh demo` only after the failover, as most people will.
func TestBrowserDemo(t *testing.T) {
	s := newSite(t)
	tmp, err := os.MkdirTemp("", "gm") // a unix socket's path is short
	check(t, err)
	t.Cleanup(func() { _ = os.RemoveAll(tmp) })
	g := s.desk.Gateway("demo", 0) // is not started, but has the program
	demo := s.desk.Start("demo", []string{"TMPDIR=" + tmp}, g.Program(), "demo", "--duration", "1h")
	defer demo.Stop()
	s.Eventually(patience, "the demo starts a gateway again", func() bool {
		return regexp.MustCompile(`Started gw\d again`).MatchString(demo.Log())
	})
	socket := regexp.MustCompile(`--socket "(.*)" user login-link`).FindStringSubmatch(demo.Log())[1]
	killed := regexp.MustCompile(`Killed (gw\d)`).FindStringSubmatch(demo.Log())[1]
	out := s.desk.Run(g.Program(), "--socket", socket, "user", "login-link", "demo")
	link := regexp.MustCompile(`(https://\S+)/#\S+`).FindStringSubmatch(out)

	p := s.person("anna", g)
	p.watch.allow(link[1])
	p.open(link[0])
	p.inspect("Demo on one machine: "+killed+" failed, ", "Now "+killed+" is running again", "60 of 60 simulated devices",
		regexp.MustCompile(`The takeover was complete .* of `+killed).FindString(demo.Log()), "after the last heartbeat of "+killed)
	p.until(`probe.bands().includes("gw1") && !!document.querySelector(".gap")`) // the gap ended before the page was opened
	for _, advice := range []string{"at risk", "outage", "another machine", "Needs attention", "If it failed now"} {
		p.seeNo(advice)
	}
	p.click("Devices")
	p.inspect("anna-laptop", "Anna Berg engineering macOS")
	p.until(`new Set([...document.querySelectorAll("tbody tr")].map(row => row.offsetHeight)).size == 1`)
	p.seeNo("at risk")
	p.click("History")
	p.until(`probe.bands().includes("gw1") && !!document.querySelector(".gap")`)
	p.seeNo("on average")
	p.click("Audit log")
	p.see("Add login link for demo", "login link from 127.0.0.1")
}

// TestBrowserDemoViews inspects every view of the demo, whose company fills them. With -images.dir, it saves screenshots.
func TestBrowserDemoViews(t *testing.T) {
	s := newSite(t)
	g := s.desk.Gateway("demo", 0) // is not started, but has the program
	demo := s.startTerminalDemo(g.Program())
	link := demo.await(`(https://\S+)/#/login/[\w-]+`)
	p := s.person("anna", g)
	p.watch.allow(link[1])
	p.open(link[0])
	demo.await("Devices rebalanced")
	for _, route := range append([]string{"devices/head-office", "flows?device=till", "settings/cluster/failover"}, routes...) {
		route = strings.Replace(route, "till", "anna-laptop", 1)
		p.goTo(route)
		for _, flaw := range p.flaws() {
			t.Errorf("the view #/%s has a flaw: %s", route, flaw)
		}
		p.photograph("demo-" + regexp.MustCompile(`\W+`).ReplaceAllString(cmp.Or(route, "overview"), "-"))
	}
}
