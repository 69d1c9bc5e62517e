//go:build lab && !race

package admin_test

import (
	"regexp"
	"strings"
	"testing"
)

// TestBrowserPeople adds a user, gives the user devices, changes the groups, and disables the user with all the devices.
func TestBrowserPeople(t *testing.T) {
	s := newSite(t)
	g := s.gateway("berlin")
	anna := s.user(g, "anna", "admin")
	anna.goTo("users")
	anna.click("Add user")
	anna.fill("Name", "bob")
	anna.fill("Groups", "ops, sales")
	anna.fill("Password", password)
	anna.fill("Repeat password", password)
	anna.click("Create user")
	anna.inspect("ops and sales")
	if users := g.CLI("user", "list"); !regexp.MustCompile(`(?m)^bob +user `).MatchString(users) {
		t.Errorf("the page's default role is not user:\n%s", users)
	}

	for _, name := range []string{"laptop", "phone", "tablet"} {
		g.AddDevice(name)
	}
	g.CLI("device", "set", "--owner", "bob", "laptop", "phone")
	g.CLI("rule", "allow", "--from", "group:ops", "--to", "10.99.0.0/24:tcp/22,443")
	anna.goTo("devices/tablet")
	anna.click("Actions for tablet", "Change owner")
	anna.inspect("It is disabled when the person is")
	anna.choose("Owner", "bob (Local user)")
	anna.click("Save", "bob")
	anna.inspect("user:bob", "laptop", "phone", "tablet", "Show 3 devices", "group:ops")

	anna.click("Change groups")
	anna.inspect("In use: ops and sales")
	anna.fill("Groups", "")
	anna.click("Save")
	anna.see("none for this person or their groups")

	anna.goTo("")
	anna.click("Users", "Disable bob")
	anna.see("This disables 3 devices")
	anna.click("Disable user") // the third click
	anna.see("Disabled bob.")
	if out := g.CLI("device", "list"); strings.Count(out, "disabled") != 3 {
		t.Errorf("device list after the user was disabled, want 3 disabled devices:\n%s", out)
	}
	anna.click("bob")
	anna.inspect("This user is disabled")
}

// An invitation gives its device an owner and tags, so the device is locked until the owner logs in.
func TestBrowserInvitationWithOwner(t *testing.T) {
	s := newSite(t)
	g := s.gateway("berlin", "--public", "192.168.77.1:51820")
	anna := s.user(g, "anna", "admin")
	g.CLI("rule", "login", "set", "tag:laptop", "--require-login", "12h", "--force")
	anna.click("Devices", "Invitations", "Invite")
	anna.fill("Device name", "anna-laptop")
	anna.choose("Owner", "anna (Local user)")
	anna.fill("Tags", "laptop")
	anna.inspect("Invite somebody")
	anna.click("Create link")
	anna.inspect("Invitation for anna-laptop", "192.168.77.1:51820, which cannot be reached from the internet")
	link := anna.copyable("Copy link")
	anna.click("Done")
	anna.inspect("for anna", "laptop")

	guest := s.person("guest", g)
	guest.open(link)
	guest.choose("Kind of device", "Android")
	guest.click("Get my configuration")
	guest.inspect("Connect anna-laptop", "locked until its owner logs in")
	anna.click("All devices")
	anna.inspect("anna-laptop", "locked")
	anna.click("anna-laptop")
	anna.inspect("locked until anna logs in at https://")
}
