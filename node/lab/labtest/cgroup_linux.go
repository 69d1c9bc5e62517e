package labtest

import (
	"crypto/rand"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"gatemesh/internal/testenv"
)

// A Cgroup limits the memory of the processes in it. The processes cannot swap.
type Cgroup struct {
	dir   string
	files cgroupFiles
}

// cgroupFiles holds the names that differ between the versions of cgroups.
type cgroupFiles struct {
	mount                     string
	membership                *regexp.Regexp // finds the path in /proc/self/cgroup
	limit, swap, peak, events string
}

var cgroupVersions = []cgroupFiles{
	{
		mount:      "/sys/fs/cgroup/memory",
		membership: regexp.MustCompile(`(?m)^\d+:memory:(.*)$`),
		limit:      "memory.limit_in_bytes",
		swap:       "memory.swappiness",
		peak:       "memory.max_usage_in_bytes",
		events:     "memory.oom_control",
	},
	{
		mount:      "/sys/fs/cgroup",
		membership: regexp.MustCompile(`(?m)^0::(.*)$`),
		limit:      "memory.max",
		swap:       "memory.swap.max",
		peak:       "memory.peak",
		events:     "memory.events",
	},
}

// Cgroup creates a child of the test's cgroup, with a memory limit in bytes, and removes the child when the test ends.
// It skips the test if no such child can be created.
func (l *Lab) Cgroup(limit int64) *Cgroup {
	l.tb.Helper()
	own, _ := os.ReadFile("/proc/self/cgroup")
	version := slices.IndexFunc(cgroupVersions, func(f cgroupFiles) bool { return f.membership.Match(own) })
	if version < 0 {
		testenv.MissingOptional(l.tb, "this test needs cgroups")
	}
	files := cgroupVersions[version]
	parent := filepath.Join(files.mount, string(files.membership.FindSubmatch(own)[1]))
	c := &Cgroup{dir: filepath.Join(parent, "gatemesh-lab-"+rand.Text()), files: files}
	if err := os.Mkdir(c.dir, 0o755); err != nil {
		testenv.MissingOptional(l.tb, "this test needs a cgroup of its own: %v", err)
	}
	l.tb.Cleanup(func() {
		if _, removed := poll(stopLimit, func() bool { return os.Remove(c.dir) == nil }); !removed {
			l.tb.Errorf("cannot remove %s", c.dir)
		}
	})
	if err := c.write(files.limit, limit); err != nil {
		testenv.MissingOptional(l.tb, "this test needs the memory controller: %v", err)
	}
	_ = c.write(files.swap, 0) // the file is missing if the kernel does not account for swap
	return c
}

func (c *Cgroup) write(name string, n int64) error {
	return os.WriteFile(filepath.Join(c.dir, name), strconv.AppendInt(nil, n, 10), 0o644)
}

// Wrap returns a command line that runs the given command in the cgroup.
func (c *Cgroup) Wrap(args ...string) []string {
	return append([]string{"sh", "-ec", `echo $$ >"$0/cgroup.procs"; exec "$@"`, c.dir}, args...)
}

// Peak returns the most bytes that the cgroup has used, including the page cache, or 0 if the kernel does not report
// that.
func (c *Cgroup) Peak() int64 {
	text, _ := os.ReadFile(filepath.Join(c.dir, c.files.peak))
	n, _ := strconv.ParseInt(strings.TrimSpace(string(text)), 10, 64)
	return n
}

// Kills returns the number of processes that the kernel has killed in the cgroup for lack of memory.
func (c *Cgroup) Kills() int64 { return sumOf(filepath.Join(c.dir, c.files.events), "oom_kill") }

// RunIn makes the gateway run in a cgroup, beginning with its next start.
func (g *Gateway) RunIn(c *Cgroup) { g.wrapper = append(g.wrapper, c.Wrap()...) }
