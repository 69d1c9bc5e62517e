package memory

import (
	"context"
	"io/fs"
	"math"
	"os"
	"path"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/KimMachineGun/automemlimit/memlimit"
)

// unlimited stands for an amount of memory that is not limited, or not known.
const unlimited = math.MaxInt64

// SetLimit sets the runtime's soft memory limit to 90 % of the cgroup's limit, and follows changes every minute until
// ctx ends. It does nothing if the environment sets GOMEMLIMIT, or on systems other than Linux. After an error the
// limit is unchanged.
func SetLimit(ctx context.Context) error {
	if runtime.GOOS != "linux" {
		return nil
	}
	_, err := memlimit.Set(memlimit.WithRefreshInterval(ctx, time.Minute))
	return err
}

// available returns how many more bytes the process can use before its cgroup or its host runs out of memory.
func available() int64 {
	if runtime.GOOS != "linux" {
		return unlimited
	}
	root := os.DirFS("/")
	free := hostAvailable(root)
	if limit, err := memlimit.FromCgroup(); err == nil {
		free = min(free, int64(min(limit, unlimited))-cgroupUsage(root))
	}
	return max(free, 0)
}

// hostAvailable returns the bytes of memory and swap space that the host can still provide.
func hostAvailable(root fs.FS) int64 {
	info := readCounters(root, "proc/meminfo")
	kib, ok := info["MemAvailable:"]
	if !ok {
		return unlimited
	}
	return (kib + info["SwapFree:"]) << 10
}

// cgroupUsage returns the bytes that all processes of this process's cgroup use, or 0 if that is unknown. It leaves out
// the page cache, which the kernel reclaims when it needs the memory.
func cgroupUsage(root fs.FS) int64 {
	text, _ := fs.ReadFile(root, "proc/self/cgroup")
	mount := "sys/fs/cgroup"
	group := "/"
	for line := range strings.Lines(string(text)) {
		fields := strings.SplitN(strings.TrimSpace(line), ":", 3) // hierarchy, controllers, path
		if len(fields) < 3 {
			continue
		}
		// version 1, which has the controller if both are mounted
		if slices.Contains(strings.Split(fields[1], ","), "memory") {
			mount = "sys/fs/cgroup/memory"
			group = fields[2]
			break
		}
		if fields[0] == "0" {
			group = fields[2]
		}
	}
	// The controller may be enabled only for an ancestor, and a container may have its own cgroup mounted as the root.
	for group = path.Join("/", group); ; group = path.Dir(group) {
		stat := readCounters(root, path.Join(mount, group, "memory.stat"))
		if rss, v1 := stat["total_rss"]; v1 {
			return rss + stat["total_shmem"]
		}
		if len(stat) > 0 || group == "/" {
			return stat["anon"] + stat["shmem"]
		}
	}
}

// readCounters reads a file whose lines begin with a name and a number. The result is empty if the file cannot be read.
func readCounters(root fs.FS, name string) map[string]int64 {
	text, _ := fs.ReadFile(root, name)
	counters := map[string]int64{}
	for line := range strings.Lines(string(text)) {
		if fields := strings.Fields(line); len(fields) >= 2 {
			if n, err := strconv.ParseInt(fields[1], 10, 64); err == nil {
				counters[fields[0]] = n
			}
		}
	}
	return counters
}
