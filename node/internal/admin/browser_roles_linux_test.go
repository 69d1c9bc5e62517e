//go:build lab && !race

package admin_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/chromedp/chromedp/kb"
	"github.com/google/go-cmp/cmp"
)

// routes are all pages.
var routes = []string{
	"", "devices", "devices/till", "invitations", "enrol-keys", "removed", "fleet", "gateways", "networks", "me", "account",
	"alerts", "alerts/receivers", "alerts/rules", "history", "history?of=till",
	"rules", "rules/access?of=till", "users", "audit", "backups",
	"settings/cluster", "settings/directory", "settings/tokens", "settings/keys", "settings/conflicts", "settings/health",
}

// TestBrowserRoles has each role type in the address of every page, its own or not, and compares what it is offered there.
// No request of those pages may be refused.
func TestBrowserRoles(t *testing.T) {
	s := newSite(t)
	g := s.gateway("berlin")
	g.AddDevice("till")
	const (
		everybody = "Skip to content, Add my device, Log out, Change password, Set up codes, Download certificate"
		devices   = "Invite, Create enrol key, Add a list, Add device, Actions for till, Edit, Disable, Trace"
		reading   = "Verify, Run checks"
		staff     = ", Copy public key, Test, Show, Show all rules, Earlier, Later, Zoom in, Zoom out, "
		watching  = "Overview, Alerts, Firing and resolved, Receivers, Rules, History, Devices, All devices, By tag, Removed, Networks, Access rules, Who reaches what, My devices, "
	)
	for _, want := range []struct{ role, navigation, buttons string }{
		{"user", "My devices", everybody},
		{"operator", watching + "All devices, Invitations, Enrol keys", everybody + staff + devices},
		{"viewer", watching + "Gateways, Settings, Cluster, Keys, Conflicts, Audit log, Health", everybody + staff + reading},
		{
			"admin", watching + "Gateways, Settings, All devices, Invitations, Enrol keys, " +
				"Cluster, Users, Directory, API tokens, Keys, Backups, Conflicts, Audit log, Health",
			"", // TestBrowserTour uses them
		},
	} {
		p := s.user(g, want.role, want.role)
		var navigation, buttons []string
		for _, route := range routes {
			p.goTo(route)
			navigation = append(navigation, read[[]string](p, `probe.names("nav a")`)...)
			buttons = append(buttons, read[[]string](p, `probe.names("button:not(thead *)")`)...)
		}
		compare := func(got []string, want string) {
			t.Helper()
			set := func(names []string) []string { return slices.Compact(slices.Sorted(slices.Values(names))) }
			if diff := cmp.Diff(set(strings.Split(want, ", ")), set(got)); want != "" && diff != "" {
				t.Errorf("%s (-want +got):\n%s", p.name, diff)
			}
		}
		compare(navigation, want.navigation)
		compare(buttons, want.buttons)
		switch want.role {
		case "viewer":
			p.click("Run checks")
			p.until(`probe.text(".finding") != ""`)
			p.click("Audit log", "Verify")
			p.see("The audit log is intact")
		case "operator":
			p.inspect("This page does not exist, or your role may not see it.")
		}
		p.open("about:blank") // an open page takes the others' CPU
	}
}

func TestBrowserDifferences(t *testing.T) {
	s := newSite(t)
	berlin := s.gateway("berlin")
	paris := s.gateway("paris", "--key", berlin.Key(), "--join", berlin.Addr.String())
	p := s.user(berlin, "anna", "admin")
	berlin.AddDevice("till-7")
	s.Eventually(patience, "paris has the device", func() bool { return len(paris.Devices()) == 1 })
	p.click("Settings", "Health")
	p.see("Up to date")
	paris.Kill()
	berlin.CLI("device", "disable", "till-7")
	berlin.AddDevice("the-laptop-of-somebody-with-a-long-name-in-the-accounts-office")
	p.inspect("Changes that paris lacks", "device till-7", "changed: disabled", "revocation", "accounts-office")
}

// TestBrowserTour inspects the pages and dialogs that no other test comes to.
func TestBrowserTour(t *testing.T) {
	s := newSite(t)
	g := s.gateway("a-gateway-with-a-name-as-long-as-a-cloud-gives-them")
	p := s.user(g, "anna", "admin")
	p.click("Devices")
	p.inspect("No devices yet")
	const device = "the-laptop-of-somebody-with-a-long-name-in-the-accounts-office"
	g.AddDevice(device)
	for _, stop := range []struct {
		clicks []string
		text   string
	}{
		{[]string{"Add device", "More options"}, "No backup gateways"},
		{[]string{"Actions for " + device}, "Renew file"},
		{[]string{"Actions for " + device, "Renew file"}, "Its current file"},
		{[]string{"Actions for " + device, "New key"}, "stops working at once"},
		{[]string{device}, "Public key"},
		{[]string{"Gateways", "Details"}, "Mesh addresses"},
		{[]string{"Actions for " + g.Name, "Edit"}, "Capacity"},
		{[]string{"Actions for " + g.Name, "Show adoption code", "Show code"}, "Revoke code"},
		{[]string{"Add gateway", "Is already running"}, "Its adoption code"},
		{[]string{"Settings"}, "Address pool"},
		{[]string{"Change UDP port for devices"}, "Change a setting"},
		{[]string{"Users"}, "Logged in now"},
		{[]string{"Add user"}, "Repeat password"},
		{[]string{"Settings", "Directory"}, "Connect LDAP"},
		{[]string{"API tokens", "Create token"}, "Token name"},
		{nil, "No API tokens"},
		{[]string{"Keys"}, "The gossip key"},
		{[]string{"Show key"}, "gmk1-"},
		{[]string{"Conflicts"}, "No conflicts"},
		{[]string{"Audit log"}, device},
		{[]string{"Settings", "Health", "Run checks"}, "ok:"},
		{[]string{"Collect diagnostics"}, "Download archive"},
	} {
		p.click(stop.clicks...)
		p.inspect(stop.text)
		p.press(kb.Escape)
		p.until(`!document.querySelector(":modal, :popover-open")`)
	}
	p.goTo("account")
	p.inspect("The cluster's certificate")
	p.click("Change password")
	p.inspect("You are logged out everywhere else.")
}
