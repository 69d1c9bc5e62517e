//go:build lab && !race

package admin_test

import (
	"slices"
	"strings"
	"testing"
)

// answers has searches of administrators, and where each is answered.
var answers = map[string]string{
	"high availability": "availability.md",
	"split tunneling":   "networks.md#split-tunnel-or-full-tunnel",
	"site-to-site":      "branches.md",
	"2FA":               "people.md#require-a-second-factor-mfa",
	"single sign-on":    "people.md#single-sign-on-sso",
	"Intune":            "client.md#with-intune-group-policy-or-another-mdm",
	"upgrade clients":   "client.md#roll-out-and-update-the-clients",
	"kuberntes":         "containers.md#kubernetes",
	"keycl":             "people.md#keycloak",

	"bulk enroll devices":  "client.md#let-devices-enrol-themselves",
	"revoke stolen laptop": "recovery.md#a-lost-or-stolen-laptop-or-phone",
	"firewall ports":       "start.md#open-the-ports",
	"SSO Entra ID":         "people.md#entra-id",
	"failover":             "start.md#test-a-failover",
	"backup restore":       "recovery.md#back-up-and-restore",
	"no handshake":         "troubleshooting.md#a-device-does-not-connect-no-handshake",
	"alert offline email":  "monitoring.md#get-alerts",

	"forgot admin password":        "web-and-api.md#reset-a-forgotten-password",
	"temporary access":             "devices.md#let-a-device-expire",
	"change public ip of a server": "gateways.md",
}

// The search is loaded only when it is used, finds each answer among its first three results, and keeps the browser's history.
func TestBrowserDocsSearch(t *testing.T) {
	const (
		field  = "Search the documentation"
		loaded = `performance.getEntriesByType("resource").some(r => r.name.endsWith(%s))`
	)
	s := newSite(t)
	g := s.gateway("berlin")
	p := s.person("reader", g)
	p.open(pageOf(g))
	p.see("No administrator yet")
	if read[bool](p, script(loaded, "/docs.js")) {
		t.Error("the page loads the search of the documentation")
	}
	p.open(pageOf(g) + "/docs/people.md")
	p.inspect("Add a user")
	if read[bool](p, script(loaded, "/search.json")) {
		t.Error("the index is loaded before a search")
	}

	for query, want := range answers {
		p.fill(field, query)
		p.seeNo("Searching…")
		first := read[[]string](p, `[...document.querySelectorAll(".results a")].slice(0, 3).map(a => a.href)`)
		if !slices.ContainsFunc(first, func(url string) bool { return strings.Contains(url, want) }) {
			t.Errorf("%q finds %q, want %s among them", query, first, want)
		}
	}
	p.fill(field, "xyzzyq")
	p.inspect("Nothing matches")
	p.fill(field, "MFA")
	p.inspect("best matches")

	p.display(phoneWidth, "light")
	p.click("Require a second factor (MFA)") // on the same page
	p.see("Add a user")
	p.until("scrollY > 0")
	p.until("history.back(), true")
	p.see("best matches")
	p.fill(field, "split tunnel")
	p.click("Split tunnel or full tunnel")
	p.see("Route a network without NAT")
	p.until("history.back(), true")
	p.see("best matches", "Split tunnel or full tunnel")
}
