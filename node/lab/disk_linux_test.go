//go:build lab

package lab_test

import (
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"gatemesh/node/lab/labtest"
)

// Another process fills the volume of a gateway's data, at once and slowly, while devices are added. The gateway still
// serves devices, refuses changes with a clear error, starts on the full disk after a kill, and accepts changes again
// when there is room. No acknowledged change is lost.
func TestLabDiskFull(t *testing.T) {
	patient(t)
	lab := newLab(t)
	g := lab.Gateway("gw1")
	mountSmallVolume(t, g)
	g.Start()
	g.WaitReady()
	clients := addClients(t, lab, g, 2)
	connect(t, lab, clients)
	pings := startPings(lab, clients)
	load := enrol(g)

	var table labtest.Table
	table.Row("filled", "enrolled before", "refused with", "changes again after")
	for _, slowly := range []bool{false, true} {
		began := time.Now()
		filler := fillVolume(t, g.Data, slowly)
		lab.Eventually(30*time.Second, "changes are refused", func() bool { return load.refused() != "" })
		line := load.refused()
		for _, want := range []string{"the disk is nearly full", "hint: free space on the volume of"} {
			if !strings.Contains(line, want) {
				t.Errorf("device add is refused with %q, want it to contain %q", line, want)
			}
		}
		filler.wait(t)
		var status struct {
			Ready bool
			Disk  struct {
				ReadOnly bool `json:"read_only"`
			}
		}
		g.JSON(&status, "status")
		if !status.Ready {
			t.Error("status on a full disk says that the gateway is not ready")
		}
		if !status.Disk.ReadOnly {
			t.Error("status on a full disk does not say that the disk is read-only")
		}
		if out := g.CLI("gateway", "list"); !strings.Contains(out, "read-only") {
			t.Errorf("gateway list on a full disk does not say read-only:\n%s", out)
		}
		lab.Observe(2 * time.Second)
		for i, took := range pings.waitBack(time.Now(), everyClient) {
			lab.Measure(took < time.Second, "client %d has an answer within 1 s on a full disk: %v", i, took)
		}
		if slowly { // the gateway can also start on the full disk
			g.Kill()
			g.Start()
			g.WaitReady()
			if err := load.enrol(); err == nil || !strings.Contains(err.Error(), "the disk is nearly full") {
				t.Errorf("device add after a restart on a full disk = %v, want a refusal because of the disk", err)
			}
			pings.waitBack(time.Now(), everyClient)
		}
		filled := time.Since(began)
		mark := time.Now()
		if err := os.Remove(filler.path); err != nil {
			t.Fatal(err)
		}
		lab.Eventually(10*time.Second, "changes are taken again", func() bool { return load.enrol() == nil })
		table.Row(fmt.Sprint(filled.Round(time.Millisecond), " slowly: ", slowly), load.count(), line, time.Since(mark))
		load.reset()
	}

	// All acknowledged devices outlast a kill.
	load.stop()
	pings.stop()
	g.Kill()
	g.Start()
	g.WaitReady()
	there := map[string]bool{}
	for _, d := range g.Devices() {
		there[d.Name] = true
	}
	for _, name := range load.names() {
		if !there[name] {
			t.Errorf("%s was acknowledged and is missing", name)
		}
	}
	if strings.Contains(g.Process.Log(), "fatal error") {
		t.Error("the gateway's log has a fatal error")
	}
	g.Stop()
	t.Logf("%d devices acknowledged, none missing\n%s", load.count(), &table)
}

// The disk of a gateway is full after a key rotation, while another one makes changes. It says so once, and
// once that there is room again.
func TestLabDiskFullLog(t *testing.T) {
	patient(t)
	lab := newLab(t)
	other, g := lab.Gateway("gw1"), lab.Gateway("gw2")
	mountSmallVolume(t, g)
	other.Start()
	other.WaitReady()
	g.Start("--key", other.Key(), "--join", other.Addr.String())
	g.WaitReady()
	other.CLI("key", "rotate", "gossip")
	mark := len(g.Process.Log())
	filler := fillVolume(t, g.Data, true)
	filler.wait(t)
	const changes = 22 // one a second: keys are checked each 10 s
	for i := range changes {
		other.AddDevice(fmt.Sprint("d", i))
		g.CLI("drain", "--undo")
		lab.Observe(time.Second)
	}
	lab.Eventually(time.Minute, "the gateway with the full disk has the changes", func() bool { return len(g.Devices()) == changes })
	if err := os.Remove(filler.path); err != nil {
		t.Fatal(err)
	}
	lab.Eventually(time.Minute, "the gateway notices the free space", func() bool { return strings.Contains(g.Process.Log()[mark:], "disk has room again") })
	g.AddDevice("own") // follows the changes that were in memory to the disk
	lines := map[string]int{}
	for _, m := range regexp.MustCompile(`msg="(disk [^"]*)"|msg="([^"]*)".*nearly full`).FindAllStringSubmatch(g.Process.Log()[mark:], -1) {
		lines[m[1]+m[2]]++
	}
	maps.DeleteFunc(lines, func(line string, n int) bool { // whether these come depends on the moment
		return n == 1 && (line == "alert raised" || strings.HasPrefix(line, "disk space is low"))
	})
	want := map[string]int{
		"disk nearly full: changes are refused, devices are still served": 1,
		"disk has room again: changes are accepted":                       1,
		"request is missing from the audit log":                           changes, // in place of each record
	}
	if !maps.Equal(lines, want) {
		t.Errorf("the log's lines about the disk are %v, want %v", lines, want)
	}
	other.Kill()
	g.Kill()
	g.Start()
	g.WaitReady()
	lab.Must(len(g.Devices()) == changes+1, "the changes from the time of the full disk outlast a kill: %d devices", len(g.Devices()))
}

// mountSmallVolume gives the data of a gateway 200 MB of their own.
func mountSmallVolume(t *testing.T, g *labtest.Gateway) {
	t.Helper()
	if err := unix.Mount("tmpfs", g.Data, "tmpfs", 0, "size=200m,mode=0700"); err != nil {
		t.Fatalf("mount a small volume: %v", err)
	}
	t.Cleanup(func() {
		g.Kill()
		if err := unix.Unmount(g.Data, unix.MNT_DETACH); err != nil {
			t.Errorf("unmount: %v", err)
		}
	})
}

// filling is a process that fills a volume with one file.
type filling struct {
	path string
	cmd  *exec.Cmd
}

// fillVolume starts to fill the volume of a directory to the last byte.
func fillVolume(t *testing.T, dir string, slowly bool) *filling {
	t.Helper()
	f := &filling{path: filepath.Join(dir, "somebody-elses")}
	script := "cat /dev/zero >" + f.path
	if slowly {
		script = "while head -c 1000000 /dev/zero; do sleep 0.02; done >" + f.path + "; exit 1"
	}
	f.cmd = exec.Command("sh", "-c", script)
	if err := f.cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = f.cmd.Process.Kill() })
	return f
}

// wait waits until the volume is full.
func (f *filling) wait(t *testing.T) {
	t.Helper()
	if err := f.cmd.Wait(); err == nil {
		t.Error("the volume was not filled")
	}
}

// enrolling adds one device after the other.
type enrolling struct {
	g    *labtest.Gateway
	quit chan struct{}
	done chan struct{}

	mu   sync.Mutex // guards the fields below, and is held while a device is being added
	next int
	ok   []string // names of the acknowledged devices
	last string   // text of the last refusal; it pauses run until reset
}

func enrol(g *labtest.Gateway) *enrolling {
	e := &enrolling{g: g, quit: make(chan struct{}), done: make(chan struct{})}
	go e.run()
	return e
}

func (e *enrolling) run() {
	defer close(e.done)
	for {
		select {
		case <-e.quit:
			return
		case <-time.After(10 * time.Millisecond):
		}
		if e.refused() == "" {
			_ = e.enrol()
		}
	}
}

func (e *enrolling) enrol() error {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.next++
	name := fmt.Sprintf("load-%d", e.next)
	_, err := e.g.TryCLI("device", "add", name)
	if err != nil {
		e.last = err.Error()
		return err
	}
	e.ok = append(e.ok, name)
	return nil
}

func (e *enrolling) refused() string {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.last
}

func (e *enrolling) reset() {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.last = ""
}

func (e *enrolling) names() []string {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.ok
}

func (e *enrolling) count() int { return len(e.names()) }

func (e *enrolling) stop() {
	close(e.quit)
	<-e.done
}
