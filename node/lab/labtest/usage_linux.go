package labtest

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"
)

// Resources holds what a gateway uses at one moment.
type Resources struct {
	Resident, Disk    float64 // bytes: in memory, and allocated to the data directory
	Anonymous         float64 // resident bytes, excluding mapped files such as the program and the store's tables
	HeapGoal          float64 // bytes; about twice the heap that survived the last garbage collection
	Goroutines, Files float64 // Files counts open descriptors
}

// Resources reads the gateway's metrics and its data directory. It needs no symbols, so it works with a released
// program.
func (g *Gateway) Resources() (r Resources, err error) {
	metrics, err := g.TryCLI("gateway", "metrics")
	if err != nil {
		return r, err
	}
	for name, value := range map[string]*float64{
		"process_resident_memory_bytes": &r.Resident,
		"go_goroutines":                 &r.Goroutines,
		"process_open_fds":              &r.Files,
		"go_memstats_next_gc_bytes":     &r.HeapGoal,
	} {
		_, rest, _ := strings.Cut(metrics, "\n"+name+" ")
		if _, err := fmt.Sscan(rest, value); err != nil {
			return r, fmt.Errorf("read %s of %s: %w", name, g.Name, err)
		}
	}
	r.Anonymous = float64(sumOf(fmt.Sprintf("/proc/%d/status", g.Process.cmd.Process.Pid), "RssAnon:") << 10)
	err = filepath.Walk(g.Data, func(_ string, info fs.FileInfo, err error) error {
		if errors.Is(err, fs.ErrNotExist) { // a compaction has just removed the file
			return nil
		}
		if err == nil {
			r.Disk += 512 * float64(info.Sys().(*syscall.Stat_t).Blocks)
		}
		return err
	})
	return r, err
}

// Footprint holds the resource usage of a process, more precisely than [Usage]. Threads that have exited are not
// included.
type Footprint struct {
	CPU              time.Duration
	Switches         int64 // context switches, voluntary or not
	Anonymous, Files int64 // resident bytes: anonymous memory, and files in the page cache
}

// Resident is all bytes in memory.
func (f Footprint) Resident() int64 { return f.Anonymous + f.Files }

// Footprint adds up the kernel's accounts of all threads.
func (p *Process) Footprint() (f Footprint) {
	dir := fmt.Sprintf("/proc/%d/", p.cmd.Process.Pid)
	threads, _ := filepath.Glob(dir + "task/*")
	for _, thread := range threads {
		var ran time.Duration
		text, _ := os.ReadFile(thread + "/schedstat")
		_, _ = fmt.Sscan(string(text), &ran)
		f.CPU += ran
		f.Switches += sumOf(thread+"/status", "voluntary_ctxt_switches:", "nonvoluntary_ctxt_switches:")
	}
	f.Anonymous = sumOf(dir+"status", "RssAnon:") << 10
	f.Files = sumOf(dir+"status", "RssFile:", "RssShmem:") << 10
	if f.CPU == 0 || f.Anonymous == 0 {
		p.lab.tb.Fatalf("%s: /proc shows no CPU time or no memory for the process", p.Name)
	}
	return f
}

// PeakResident returns the most bytes that the process has had in memory, including mapped files.
func (p *Process) PeakResident() int64 {
	return sumOf(fmt.Sprintf("/proc/%d/status", p.cmd.Process.Pid), "VmHWM:") << 10
}

// sumOf adds the numbers that follow some names in a file.
func sumOf(path string, names ...string) (sum int64) {
	text, _ := os.ReadFile(path)
	for line := range strings.Lines(string(text)) {
		if f := strings.Fields(line); len(f) > 1 && slices.Contains(names, f[0]) {
			n, _ := strconv.ParseInt(f[1], 10, 64)
			sum += n
		}
	}
	return sum
}

// Files returns the number of files that the process has open, or zero if the process has exited.
func (p *Process) Files() int {
	entries, _ := os.ReadDir(fmt.Sprintf("/proc/%d/fd", p.cmd.Process.Pid))
	return len(entries)
}

// Dropped returns the number of frames that the kernel has dropped since boot because a CPU's backlog queue was full.
// All labs and other traffic on the machine share these queues. So packet loss cannot be blamed on a gateway if this
// number has grown meanwhile.
func Dropped() (n uint64) {
	text, err := os.ReadFile("/proc/net/softnet_stat") // a line of hexadecimal fields for each processor
	if err != nil {
		return 0
	}
	for line := range strings.Lines(string(text)) {
		if f := strings.Fields(line); len(f) > 1 {
			dropped, _ := strconv.ParseUint(f[1], 16, 64)
			n += dropped
		}
	}
	return n
}

// TraceHeap makes [Gateway.LiveHeap] work from the next start on.
func (g *Gateway) TraceHeap() { g.wrapper = append(g.wrapper, "env", "GODEBUG=gctrace=1") }

var heapInTrace = regexp.MustCompile(`\d+->\d+->(\d+) MB`)

// LiveHeap returns the bytes that were in use after the gateway's last garbage collection, with a resolution of 1 MiB.
// A collection runs at least every two minutes.
func (g *Gateway) LiveHeap() int {
	g.lab.tb.Helper()
	found := heapInTrace.FindAllStringSubmatch(g.Process.Log(), -1)
	if found == nil {
		g.lab.tb.Fatalf("%s has logged no garbage collection", g.Name)
	}
	n, _ := strconv.Atoi(found[len(found)-1][1])
	return n << 20
}
