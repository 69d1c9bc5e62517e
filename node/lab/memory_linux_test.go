//go:build lab

package lab_test

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/node/api"
	"gatemesh/node/lab/labtest"
	"gatemesh/vpn/vpntest"
)

const smallHostPassword = "correct horse battery staple"

// smallHost is a gateway in a cgroup, and a browser for the gateway's administrator.
type smallHost struct {
	*labtest.Gateway
	cgroup  *labtest.Cgroup
	browser *http.Client
	token   string // API token
	dir     string // holds the password and backups
}

func startSmallHost(t *testing.T, lab *labtest.Lab, limit int64) *smallHost {
	h := &smallHost{cgroup: lab.Cgroup(limit), dir: t.TempDir()}
	h.Gateway = lab.Gateway("small")
	h.RunIn(h.cgroup)
	h.Start("--public", h.Public().String(), "--capacity", "2000")
	h.WaitReady()
	if err := os.WriteFile(h.file("password"), []byte(smallHostPassword), 0o600); err != nil {
		t.Fatal(err)
	}
	h.CLI("user", "add", "--role", "admin", "--password", "file:"+h.file("password"), "anna")
	h.token = strings.TrimSpace(h.CLI("api-token", "create", "--role", "admin", "backups"))
	h.browser = httpFrom(lab.Node("browser", labtest.Internet, 240), h.CLI("cluster", "certificate"))
	t.Cleanup(h.browser.CloseIdleConnections)
	return h
}

func (h *smallHost) file(name string) string { return filepath.Join(h.dir, name) }

// post sends a request to the admin port and returns the response's body.
func (h *smallHost) post(path string, in any) ([]byte, error) {
	body, err := json.Marshal(in)
	if err != nil {
		return nil, err
	}
	r, err := http.NewRequest(http.MethodPost, fmt.Sprintf("https://%s:7443/api/v1/%s", h.Addr, path), bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	r.Header.Set("Authorization", "Bearer "+h.token)
	resp, err := h.browser.Do(r)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	if body, err = io.ReadAll(resp.Body); err == nil && resp.StatusCode/100 != 2 {
		err = fmt.Errorf("%s: %s: %s", path, resp.Status, body)
	}
	return body, err
}

// logIn logs in n times, five at a time: a sixth attempt in progress would count as one wrong password too many.
func (h *smallHost) logIn(n int) error {
	var logins errgroup.Group
	logins.SetLimit(5)
	for range n {
		logins.Go(func() error {
			_, err := h.post("login", api.Credentials{Name: "anna", Password: smallHostPassword})
			return err
		})
	}
	return logins.Wait()
}

// command runs `gatemesh backup` or `gatemesh restore` in the gateway's cgroup, as `docker exec` does.
func (h *smallHost) command(name, file string) error {
	_, err := h.Try("", h.cgroup.Wrap(h.Program(), "--socket", h.Socket(), name, "--passphrase", "file:"+h.file("password"), h.file(file))...)
	return err
}

func (h *smallHost) download() ([]byte, error) {
	return h.post("backup/encrypted", api.Passphrase{Passphrase: smallHostPassword})
}

func (h *smallHost) upload(backup []byte) error {
	_, err := h.post("restore/encrypted", api.EncryptedRestore{File: backup, Passphrase: smallHostPassword})
	return err
}

// TestLabSmallHost serves 1,000 devices in 192 MiB. Meanwhile people log in, and make and restore backups with the web page and with
// the command line.
func TestLabSmallHost(t *testing.T) {
	const devices, boot = 1000, 5 * time.Second
	lab := newLab(t)
	h := startSmallHost(t, lab, 192<<20)
	fleet := make([]vpntest.IdleDevice, devices)
	enrolBatch(t, fleet, h.Gateway)
	var answered atomic.Int64
	defer runFleet(t, lab.Node("fleet", labtest.Internet, 200), fleet, boot, &answered)()
	c := &crowd{lab: lab, target: inner, devices: []*labtest.Device{lab.Device("laptop", h.AddDevice("laptop"))}}
	c.up(t, 0, pingEvery)
	lab.Eventually(recoverLimit, "all devices are connected", func() bool { return h.Status().Sessions == devices+1 })
	before := h.Process.Footprint().Anonymous
	began := time.Now()

	var backup []byte
	for _, step := range []struct {
		name string
		run  func() error
	}{
		{"two backups from the page", func() error {
			var both errgroup.Group
			both.Go(func() (err error) {
				backup, err = h.download()
				return err
			})
			both.Go(func() error {
				_, err := h.download()
				return err
			})
			return both.Wait()
		}},
		{"a restore from the page", func() error { return h.upload(backup) }},
		{"gatemesh backup", func() error { return h.command("backup", "backup.age") }},
		{"gatemesh restore", func() error { return h.command("restore", "backup.age") }},
	} {
		var both errgroup.Group
		both.Go(step.run)
		both.Go(func() error { return h.logIn(5) })
		if err := both.Wait(); err != nil {
			t.Fatalf("%s during five logins: %v", step.name, err)
		}
	}
	after := h.Process.Footprint().Anonymous
	t.Logf("anonymous memory: %d MiB before, %d MiB after; the cgroup's peak with the page cache: %d MiB", before>>20, after>>20, h.cgroup.Peak()>>20)
	lab.Must(after < before+16<<20, "the gateway gives the memory back")

	h.refusesToRestore(t, bytes.Replace(backup, []byte(" 17\n"), []byte(" 18\n"), 1)) // age's default work factor
	if err := h.upload(make([]byte, 60<<20)); err == nil {
		t.Error("a file of 60 MiB was accepted")
	}

	c.waitAnswers(time.Now())
	lost := c.stop()[0].LostSince(began)
	lab.Must(lost == 0, "%d pings of a stock client were lost, want none", lost)
	lab.Must(h.Status().Sessions == devices+1, "all devices are still connected")
	lab.Must(h.cgroup.Kills() == 0, "no process was killed for lack of memory")
}

// refusesToRestore fails the test unless the page and the command line both refuse to restore a backup for lack of memory.
func (h *smallHost) refusesToRestore(t *testing.T, backup []byte) {
	if err := os.WriteFile(h.file("large.age"), backup, 0o600); err != nil {
		t.Fatal(err)
	}
	for way, err := range map[string]error{"the page": h.upload(backup), "the command line": h.command("restore", "large.age")} {
		t.Log(err)
		if err == nil || !strings.Contains(err.Error(), "MiB needed") {
			t.Errorf("a restore by %s = %v, want a refusal for lack of memory", way, err)
		}
	}
}

// TestLabTinyHost has too little memory for a backup with a passphrase. Logins work, and the refusals name the alternative.
func TestLabTinyHost(t *testing.T) {
	h := startSmallHost(t, newLab(t), 96<<20)
	_, err := h.download()
	for way, err := range map[string]error{"the page": err, "the command line": h.command("backup", "backup.age")} {
		t.Log(err)
		for _, want := range []string{"MiB needed", "--recipient"} {
			if err == nil || !strings.Contains(err.Error(), want) {
				t.Errorf("a backup by %s = %v, want a refusal with %q", way, err, want)
			}
		}
	}
	if err := h.logIn(5); err != nil {
		t.Errorf("five logins: %v", err)
	}
	if n := h.cgroup.Kills(); n > 0 {
		t.Errorf("%d processes were killed for lack of memory, want none", n)
	}
}
