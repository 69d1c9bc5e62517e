//go:build lab && !race

package admin_test

import (
	"strings"
	"testing"
	"time"

	"github.com/chromedp/chromedp"

	"gatemesh/node/lab/labtest"
)

// TestBrowserFailures follows a drain, the death of another gateway, and the death of the gateway that serves the page.
func TestBrowserFailures(t *testing.T) {
	s := newSite(t)
	first := s.gateway("paris")
	join := []string{"--key", first.Key(), "--join", first.Addr.String()}
	second := s.gateway("rome", join...)
	own := s.gateway("berlin", append(join, "--standby")...) // so the device is always at another gateway than the page
	p := s.user(own, "anna", "admin")
	p.click("Gateways")
	p.see("3 of 3 gateways running")

	client := s.connect("till", first.CLI("device", "add", "till"))
	ping := client.Ping(inner, 100*time.Millisecond)
	waitServedBy := func(g *labtest.Gateway) {
		t.Helper()
		p.until(script("!!probe.find(%s)", "1 device at "+g.Name))
		since := time.Now()
		s.Eventually(patience, "the ping is answered by "+g.Name, func() bool {
			_, answered := ping.Log().FirstAfter(since)
			return answered && client.Endpoint() == g.Public()
		})
	}
	p.click("Overview")
	p.inspect("You can lose any one gateway.", "1 device would move")
	if read[bool](p, `!!probe.find("1 device at rome")`) {
		first, second = second, first
	}
	waitServedBy(first)

	// Drain.
	p.click("Gateways", "Actions for "+first.Name, "Evict")
	p.inspect("Evict " + first.Name)
	p.click("Cancel", "Drain "+first.Name)
	p.inspect("1 device will move to")
	began := time.Now()
	p.click("Drain gateway")
	p.inspect(first.Name+" is drained", "1 of 1 device moved")
	p.click("Done")
	waitServedBy(second)
	s.Must(ping.Log().LostSince(began) == 0, "a drain loses no ping")
	p.inspect("In maintenance")
	p.click("Resume " + first.Name)
	p.seeNo("In maintenance")
	p.click("Overview")
	p.see(first.Name+" was drained", "You can lose any one gateway.")

	// Another gateway dies.
	second.Kill()
	p.see("What failed "+second.Name+" is not running.", "Not reachable")
	waitServedBy(first)
	p.inspect(second.Name+" is not reachable.", "What moved 1 device moved to "+first.Name+", at most", "At risk now", "What to do")

	// The page's own gateway dies, and comes back.
	p.click("Devices")
	p.see("till", "berlin cannot see "+second.Name)
	p.mustNotShow("If the network is split") // its host has said that the process has ended
	own.Kill()
	p.inspect("berlin is not responding.", "Continue at "+first.Name, "till")
	first.AddDevice("meanwhile")
	own.Start()
	p.see("meanwhile")
	p.seeNo("berlin is not responding.")

	// The page's own gateway dies for good.
	own.Kill()
	p.see("berlin is not responding.")
	p.watch.allow(pageOf(first))
	p.click("Continue at " + first.Name)
	p.logIn("anna", password) // a browser keeps the cookie for one host
	p.see("at "+first.Name, "2 devices, 1 connected")
}

// TestBrowserFailureIsToldOnce freezes a gateway. That may be a network split, whose description is the longest.
func TestBrowserFailureIsToldOnce(t *testing.T) {
	s := newSite(t)
	paris := s.gateway("paris")
	s.connect("till", paris.CLI("device", "add", "till")).Ping(inner, 100*time.Millisecond)
	berlin := s.gateway("berlin", "--key", paris.Key(), "--join", paris.Addr.String())
	p := s.user(berlin, "anna", "admin")
	p.goTo("")
	p.see("1 of 1,024")

	paris.Freeze()
	defer paris.Kill()
	p.inspect("paris is not reachable.", "What failed berlin cannot see paris", "At risk now", "make each revocation on both sides")
	p.photograph("failure")
	p.must(run(p, chromedp.EmulateViewport(1280, 800)))
	p.settle()
	if n := strings.Count(read[string](p, `probe.text("main")`), "cannot see"); n != 1 {
		t.Errorf("the overview says %d times that a gateway cannot be seen, want once", n)
	}
	if bottom := read[float64](p, `document.querySelector(".chart canvas").getBoundingClientRect().bottom + scrollY`); bottom > 800 {
		t.Errorf("the plots end %.0f px from the top of the overview, want at most 800", bottom)
	}
}
