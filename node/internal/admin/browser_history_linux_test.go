//go:build lab && !race

package admin_test

import (
	"strings"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
)

// TestBrowserHistoryAndAlerts has an administrator find out why a device lost its gateway, and deal with the alert.
func TestBrowserHistoryAndAlerts(t *testing.T) {
	s := newSite(t)
	dying := s.gateway("paris")
	join := []string{"--key", dying.Key(), "--join", dying.Addr.String(), "--standby", "--allow-local-servers"}
	own := s.gateway("berlin", join...)
	client := s.connect("till", dying.CLI("device", "add", "till"))
	client.Ping(inner, 100*time.Millisecond)
	p := s.user(own, "anna", "admin")
	p.see("You can lose any one gateway.", "1 device would move")

	p.click("Alerts", "Show receivers", "Add receiver")
	p.inspect("Recipients")
	p.fill("Receiver name", "on-call")
	p.choose("Kind", "Webhook with JSON")
	p.fill("URL", "http://127.0.0.1:9/secret-path")
	p.click("Add and test")
	p.see("Test of on-call", "refused")
	p.click("Done")
	p.inspect("webhook at http://127.0.0.1:9")
	p.seeNo("secret-path")
	p.click("Rules")
	p.see("gateway-down")
	p.fill("Search alert rules", "cpu")
	p.seeNo("gateway-down")
	p.click("Actions for cpu", "Edit")
	p.fill("Threshold (% busy)", "97")
	p.click("Save")
	p.inspect("97 % busy, after 1 min")

	p.click("Gateways", "Actions for berlin", "Edit")
	p.fill("Probe", "127.0.0.1:7443")
	p.click("Save")
	p.see("127.0.0.1:7443 (answered)")

	s.Eventually(patience, "berlin has the history of paris, whose last seconds a kill loses", func() bool {
		return strings.Contains(own.CLI("history", "till", "--json"), `"endpoint"`)
	})
	dying.Kill()
	p.click("Alerts", "Silence gateway-down of paris", "Begin silence")
	p.inspect("silenced", "Rule gateway-down of paris")
	p.click("End silence: Rule gateway-down of paris")
	p.seeNo("silenced")

	p.click("What happened then")
	p.inspect("took over 1 device of paris", "berlin started", "by anna at berlin")
	p.choose("Events to show", "Only trouble")
	p.seeNo("berlin started")
	p.seeNo("by anna at berlin")
	p.fill("Device or gateway", "til")
	p.click("Show")
	p.see(`No device or gateway is called "til"`)
	p.fill("Device or gateway", "till")
	p.click("Show")
	p.inspect("Where it was connected", "by failover", "took over 1 device of paris")
	p.choose("Time", "Last day")
	p.until(`location.hash.includes("last=day")`)
	p.goTo("history?of=till&only=trouble&since=" + time.Now().Add(-24*time.Hour).UTC().Format(time.RFC3339))
	p.must(run(p, chromedp.MouseClickXY(p.inPlot(0.5))))
	p.see("Not connected in this period", "No trouble was recorded", "0 changes by administrators")
	p.until(`probe.find("Until").control.value != ""`)
	p.must(eval[chromedp.Void](p, "history.back()"))
	p.see("by failover")
}
