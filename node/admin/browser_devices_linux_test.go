//go:build !race

package admin_test

import (
	"archive/zip"
	"io/fs"
	"os"
	"strings"
	"testing"

	"gatemesh/node/labtest"
)

// rows waits until the table has the rows of these devices and no others.
func (p *person) rows(names ...string) {
	p.t.Helper()
	p.until(script(`probe.names("tbody th a").join() == %s`, strings.Join(names, ",")))
}

func TestBrowserDevices(t *testing.T) {
	s := newSite(t)
	g := s.gateway("berlin")
	p := s.user(g, "oscar", "operator")
	p.click("Devices", "Add a list")
	p.fill("Device names", "till-1\ntill-2\nscale")
	p.inspect("Add a list of devices")
	p.click("Create files")
	p.inspect("Added 3 devices")
	archive, err := zip.OpenReader(p.download("Download files", "devices.zip"))
	check(t, err)
	defer archive.Close()
	if len(archive.File) != 3 {
		t.Errorf("the archive has %d files", len(archive.File))
	}
	clients := map[string]*labtest.Client{}
	for _, name := range []string{"till-1", "till-2", "scale"} {
		file, err := fs.ReadFile(archive, name+".conf")
		check(t, err)
		clients[name] = s.connect(name, string(file))
	}
	p.click("Close")
	p.inspect("3 devices, 3 connected")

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

	// A client takes 15 s to give up a session that its gateway has dropped. One that starts anew calls at once.
	works := func(name string, want bool) {
		t.Helper()
		c := clients[name]
		c.Configure(c.Config)
		s.Eventually(patience, name+" is let in or refused", func() bool { return answered(c) == want })
	}
	p.click("Actions for till-1", "Disable")
	p.inspect("Disable till-1?")
	p.click("Disable device")
	p.see("Disabled till-1.")
	works("till-1", false)
	p.choose("State", "Disabled")
	p.rows("till-1")
	p.choose("State", "Any state")
	p.click("Actions for till-1", "Enable")
	p.see("Enabled till-1.")
	works("till-1", true)

	p.click("Actions for scale", "Remove")
	p.inspect("Remove scale?")
	p.click("Remove device")
	p.rows("till-1", "till-2")
	works("scale", false)
	p.inspect("Removed scale.")
	p.click("Undo")
	p.rows("scale", "till-1", "till-2")
	works("scale", true)

	p.click("Add device")
	p.fill("Device name", "scale")
	p.click("Create file")
	p.inspect("exists")
	p.fill("Device name", "laptop")
	p.click("Create file")
	file, err := os.ReadFile(p.download("Download file", "laptop.conf"))
	check(t, err)
	s.connect("laptop", string(file))
	p.see("laptop is connected")
}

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
	bert.inspect("Somebody else has changed this meanwhile.", "theirs at the desk of anna", "yours at the desk of bert")
	if device := g.CLI("device", "show", "till"); !strings.Contains(device, "at the desk of anna") {
		t.Errorf("the first edit is lost:\n%s", device)
	}
	bert.click("Save mine")
	anna.see("at the desk of bert")
}

func TestBrowserBackup(t *testing.T) {
	s := newSite(t)
	g := s.gateway("berlin")
	g.AddDevice("till")
	p := s.user(g, "anna", "admin")
	p.click("Settings", "Backup")
	p.upload("Backup file", s.file("holiday.jpg", []byte("\xff\xd8\xff\xe0 a beach")))
	p.fill("Its passphrase", password)
	p.click("Check backup")
	p.inspect("The file is no backup")

	p.fill("Passphrase", password)
	p.fill("Repeat passphrase", password)
	p.upload("Backup file", p.download("Download backup", "gatemesh-*.age"))
	p.click("Check backup")
	p.inspect("Merge this backup into the cluster?", "1 device")
	p.click("Restore backup")
	p.see("Merged the backup.")
}
