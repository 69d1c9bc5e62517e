//go:build lab

package labtest

import (
	"bufio"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"
)

// TestLabCrash kills a test process in the middle of a lab: its children die
// with it, and the next lab removes the rest.
func TestLabCrash(t *testing.T) {
	if os.Getenv("GATEMESH_LAB_VICTIM") != "" {
		crash(t)
		return
	}
	New(t) // fails with a clear message if the machine lacks something
	exe, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	victim := exec.CommandContext(t.Context(), exe, "-test.run=^TestLabCrash$", "-test.timeout=60s")
	victim.Env = append(os.Environ(), "GATEMESH_LAB_VICTIM=1")
	out, err := victim.StdoutPipe()
	if err == nil {
		err = victim.Start()
	}
	if err != nil {
		t.Fatal(err)
	}

	// The victim prints the name that its namespaces and files carry, and the IDs of its three children.
	var own string
	var children []int
	for lines := bufio.NewScanner(out); lines.Scan(); {
		f := strings.Fields(lines.Text())
		if len(f) < 3 || f[0] != "victim" {
			continue
		}
		own = f[1]
		for _, text := range f[2:] {
			pid, err := strconv.Atoi(text)
			if err != nil {
				t.Fatal(err)
			}
			children = append(children, pid)
		}
		break
	}
	if leftovers(t, own) == 0 {
		t.Error("the victim has nothing that it could leave: this test tests nothing")
	}
	if err := victim.Process.Kill(); err != nil {
		t.Fatal(err)
	}
	if err := victim.Wait(); err == nil {
		t.Fatal("the victim has ended with status 0, want it killed")
	}
	if len(children) != 3 {
		t.Fatalf("the victim has the children %v, want 3", children)
	}
	for _, pid := range children {
		if _, gone := poll(10*time.Second, func() bool { return !running(pid) }); !gone {
			t.Errorf("the child %d still runs 10 s after the victim was killed", pid)
		}
	}
	sweepNow()
	if n := leftovers(t, own); n != 0 {
		t.Errorf("after the sweep, %d namespaces, directories and sockets of the victim are left, want 0", n)
	}
}

// crash builds a lab in the victim's process, and waits to be killed.
func crash(t *testing.T) {
	lab := New(t)
	node, gateway, clients := stockGateway(t, lab)
	ping := node.Ping(node.Addr, 100*time.Millisecond)
	fmt.Println("victim", processName(), gateway.Process.cmd.Process.Pid, clients[0].Process.cmd.Process.Pid, ping.process.cmd.Process.Pid)
	<-t.Context().Done()
}

// running says whether a process is there and not a zombie.
func running(pid int) bool {
	f, err := stat(pid)
	return err == nil && f[0] != "Z"
}

// leftovers counts the namespaces, directories and sockets of a test process.
func leftovers(t *testing.T, process string) (n int) {
	t.Helper()
	pid, _, _ := strings.Cut(process, "-")
	for dir, prefix := range map[string]string{
		netnsDir:  namePrefix + process,
		"/tmp":    namePrefix + process,
		socketDir: ifacePrefix + pid + "-",
	} {
		names, err := filepath.Glob(filepath.Join(dir, prefix+"*"))
		if err != nil {
			t.Fatal(err)
		}
		n += len(names)
	}
	return n
}
