//go:build lab && !race

package admin_test

import (
	"os"
	"regexp"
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
	p.inspect("Demo on one machine: "+killed+" failed, ", killed+" is running again", "60 of 60 simulated devices",
		regexp.MustCompile(`The takeover was complete .* of `+killed).FindString(demo.Log()), "after the last heartbeat of "+killed)
	p.until(`probe.bands().includes("gw1") && !!document.querySelector(".gap")`) // the gap ended before the page was opened
	for _, advice := range []string{"at risk", "outage", "another machine", "Needs attention", "If it failed now"} {
		p.seeNo(advice)
	}
	p.click("Devices")
	p.see("anna-laptop")
	p.seeNo("at risk")
	p.click("History")
	p.until(`probe.bands().includes("gw1") && !!document.querySelector(".gap")`)
	p.seeNo("on average")
	p.click("Audit log")
	p.see("Add login link for demo", "login link from 127.0.0.1")
}
