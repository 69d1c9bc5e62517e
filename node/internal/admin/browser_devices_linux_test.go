//go:build lab && !race

package admin_test

import (
	"archive/zip"
	"io/fs"
	"os"
	"regexp"
	"strings"
	"testing"

	"gatemesh/node/lab/labtest"
)

// rows waits until the table has the rows of these devices and no others.
func (p *person) rows(names ...string) {
	p.t.Helper()
	p.until(script(`probe.names("tbody th a").join() == %s`, strings.Join(names, ",")))
}

// TestBrowserDevices has an operator add, find, disable, remove and restore devices. Stock clients show each effect.
func TestBrowserDevices(t *testing.T) {
	s := newSite(t)
	g := s.gateway("berlin")
	p := s.user(g, "oscar", "operator")
	p.click("Devices", "Add several")
	p.fill("Device names", "till-1\ntill-2\nscale")
	p.inspect("Add several devices")
	p.click("Create files")
	p.inspect("Added 3 devices")
	archive, err := zip.OpenReader(p.download("Download files", "devices.zip"))
	check(t, err)
	defer archive.Close()
	if len(archive.File) != 3 {
		t.Errorf("the archive has %d files, want 3", len(archive.File))
	}
	clients := map[string]*labtest.Client{}
	for _, name := range []string{"till-1", "till-2", "scale"} {
		file, err := fs.ReadFile(archive, name+".conf")
		check(t, err)
		clients[name] = s.connect(name, string(file))
	}
	p.click("Close")
	p.inspect("3 devices, 3 connected")

	// The search follows each key press.
	p.rows("scale", "till-1", "till-2")
	p.click("Search devices")
	p.press("til")
	p.rows("till-1", "till-2")
	p.press("l-2")
	p.rows("till-2")
	p.press("x")
	p.inspect("No device matches")
	p.click("Show all devices")
	p.rows("scale", "till-1", "till-2")

	// A client takes 15 s to give up a session that its gateway has dropped. A client that starts again initiates at once.
	restart := func(name string) *labtest.Client {
		c := clients[name]
		c.Configure(c.Config)
		return c
	}
	waitServed := func(name string) {
		t.Helper()
		c := restart(name)
		s.Eventually(patience, name+" is let in", func() bool { return answered(c) })
	}
	waitRefused := func(name string) {
		t.Helper()
		c := restart(name)
		s.Eventually(patience, name+" is refused", func() bool { return !answered(c) })
	}
	p.click("Actions for till-1", "Disable")
	p.inspect("Disable till-1?")
	p.click("Disable device")
	p.see("Disabled till-1.")
	waitRefused("till-1")
	p.choose("State", "Disabled")
	p.rows("till-1")
	p.choose("State", "Any state")
	p.click("Actions for till-1", "Enable")
	p.see("Enabled till-1.")
	waitServed("till-1")

	p.click("Actions for scale", "Remove")
	p.inspect("Remove scale?")
	p.click("Remove device")
	p.rows("till-1", "till-2")
	waitRefused("scale")
	p.inspect("Removed scale.")
	p.click("Undo")
	p.rows("scale", "till-1", "till-2")
	waitServed("scale")

	// Single devices: a name that exists, a file to download, and commands to paste.
	p.click("Add device")
	p.fill("Device name", "scale")
	p.choose("Kind of device", "Linux with wg-quick")
	p.click("Create file")
	p.inspect("exists")
	p.fill("Device name", "laptop")
	p.click("Create file")
	file, err := os.ReadFile(p.download("Download file", "laptop.conf"))
	check(t, err)
	s.connect("laptop", string(file))
	p.see("laptop is connected")
	p.click("Done")

	p.click("Add device")
	p.fill("Device name", "router")
	p.choose("Kind of device", "OpenWrt")
	p.inspect("Add a device")
	p.click("Create file")
	p.inspect("paste this into a root shell")
}

// Two administrators edit one device at once. The second sees both versions before the first edit is overwritten.
func TestBrowserTwoAdministrators(t *testing.T) {
	s := newSite(t)
	g := s.gateway("berlin")
	g.AddDevice("till")
	anna, bert := s.user(g, "anna", "admin"), s.user(g, "bert", "admin")
	for _, p := range []*person{anna, bert} {
		p.click("Devices", "Actions for till", "Edit")
		p.fill("Note", "at the desk of "+p.name)
	}
	anna.click("Save")
	anna.see("Saved till.")
	bert.click("Save")
	bert.inspect("Somebody else changed this while you were editing.", "theirs at the desk of anna", "yours at the desk of bert")
	if device := g.CLI("device", "show", "till"); !strings.Contains(device, "at the desk of anna") {
		t.Errorf("the first edit is lost:\n%s", device)
	}
	bert.click("Save mine")
	anna.see("at the desk of bert")
}

// TestBrowserNetworks adds a network, closes it, opens it by a rule, and removes the network and the rule.
func TestBrowserNetworks(t *testing.T) {
	s := newSite(t)
	g := s.gateway("berlin")
	g.AddDevice("till")
	p := s.user(g, "anna", "admin")
	p.click("Devices", "Actions for till", "Edit", "More options")
	p.fill("Tags", "shop, north")
	p.fill("Networks behind it", "10.20.0.0/16")
	p.click("Save")
	p.see("Saved till.", "shop", "10.20.0.0/16")

	p.click("Networks", "Add network")
	p.fill("Network name", "servers")
	p.fill("Prefixes", "10.20.0.0/16")
	p.click("berlin", "Add network")
	p.inspect("overlaps")
	p.fill("Prefixes", "10.77.0.0/24")
	p.click("Add network")
	p.see("berlin: healthy")

	p.click("Access rules", "Change defaults")
	p.choose("Devices and networks", "deny")
	p.click("Save")
	p.see("would lose access to")
	p.click("Change anyway")
	p.see("Saved the defaults.")
	p.fill("Source", "till")
	p.fill("Destination and port", "10.77.0.5:443")
	p.click("Test")
	p.see("Denied")
	p.click("Add rule")
	p.fill("From", "tag:shop")
	p.fill("To", "network:servers")
	p.fill("Ports", "443")
	p.click("Add rule")
	p.see("Added the rule.")
	p.click("Test")
	p.inspect("Allowed", "network:servers:tcp/443")

	p.click("Networks", "Actions for servers", "Remove", "Remove network", "Remove anyway")
	p.see("1 device would lose access to the network servers: till")
	p.click("Remove anyway")
	p.see("No networks behind gateways")
	p.click("Access rules", "Actions for tag:shop to network:servers:tcp/443", "Remove", "Remove rule")
	p.see("No rules")
}

// TestBrowserBackup has the page refuse a file that is no backup, and merge a backup that it has downloaded.
func TestBrowserBackup(t *testing.T) {
	s := newSite(t)
	g := s.gateway("berlin")
	g.AddDevice("till")
	p := s.user(g, "anna", "admin")
	p.click("Backups")
	p.upload("Backup file", s.file("holiday.jpg", []byte("\xff\xd8\xff\xe0 a beach")))
	p.fill("Its passphrase", password)
	p.click("Check backup")
	p.inspect("The file is not a backup")

	p.fill("Passphrase", password)
	p.fill("Repeat passphrase", password)
	p.upload("Backup file", p.download("Download backup", "gatemesh-*.age"))
	g.CLI("device", "remove", "till")
	p.click("Check backup")
	p.inspect("Merge this backup into the cluster?", "1 device")
	p.click("Restore backup")
	p.see("Merged the backup.", "Not restored: 1 removed object.", "till")

	p.click("Audit log")
	p.fill("Search the audit log", "backup")
	p.seeNo("till")
	p.see("Back up cluster")
}

// TestBrowserStandbyRouter gives a branch a standby router, and promotes the standby.
func TestBrowserStandbyRouter(t *testing.T) {
	s := newSite(t)
	g := s.gateway("berlin")
	g.CLI("device", "add", "hamburg", "--networks", "10.20.0.0/16")
	byCommand := g.CLI("device", "add", "spare", "--standby-for", "hamburg", "--probe", "10.20.0.1")
	g.CLI("device", "remove", "spare")
	p := s.user(g, "anna", "admin")
	p.click("Devices", "Actions for hamburg", "Add standby router")
	p.fill("Router name", "spare")
	p.fill("Probe address", "10.20.0.1")
	p.inspect("Add a standby router for hamburg")
	p.click("Create file")
	ownLines := regexp.MustCompile(`(?m)^(#|PrivateKey|PresharedKey|Address).*\n`)
	shared := func(file string) string { return strings.TrimSpace(ownLines.ReplaceAllString(file, "")) }
	if got, want := shared(p.takeFile()), shared(byCommand); got != want {
		t.Errorf("the page gives the standby the file\n%s\nwant that of the command:\n%s", got, want)
	}
	p.click("Done")
	p.inspect("standby router")
	p.click("Networks")
	p.inspect("Active router: none") // neither has connected
	p.click("Devices", "spare")
	p.inspect("hamburg: not active, not connected", "spare: not active, not connected")
	p.click("Actions for spare", "Make primary", "Make primary")
	p.see("spare is the primary router.")
	p.seeNo("hamburg: not active")
}
