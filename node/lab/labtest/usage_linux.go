package labtest

import (
	"debug/dwarf"
	"debug/elf"
	"encoding/binary"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"
)

// Goroutines returns the number of goroutines in the process, including those of the runtime. The process must be a Go program. The
// count is read from the process's memory, without stopping the process or sending it a request.
func (p *Process) Goroutines() (int, error) {
	path, err := os.Readlink(fmt.Sprintf("/proc/%d/exe", p.cmd.Process.Pid))
	if err != nil {
		return 0, fmt.Errorf("find program: %w", err)
	}
	places, err := placesOf(path)
	if err != nil {
		return 0, err
	}
	mem, err := os.Open(fmt.Sprintf("/proc/%d/mem", p.cmd.Process.Pid))
	if err != nil {
		return 0, fmt.Errorf("open memory: %w", err)
	}
	defer mem.Close()
	read := func(n int, at int64) []byte {
		b := make([]byte, n)
		if _, e := mem.ReadAt(b, at); e != nil {
			err = fmt.Errorf("read memory: %w", e)
		}
		return b
	}
	word := func(at int64) int64 { return int64(binary.NativeEndian.Uint64(read(8, at))) }
	all := read(8*int(word(places.allglen)), word(places.allgptr))
	live := 0
	for len(all) > 0 && err == nil {
		const dead, scan = 6, 0x1000 // runtime2.go: _Gdead, _Gscan
		if binary.NativeEndian.Uint32(read(4, int64(binary.NativeEndian.Uint64(all))+places.status))&^scan != dead {
			live++
		}
		all = all[8:]
	}
	return live, err
}

// places holds the memory locations at which a program's runtime lists its goroutines.
type places struct {
	allgptr, allglen int64 // addresses
	status           int64 // offset of the status field in the runtime's struct g
}

// known caches places by path.
var known sync.Map

func placesOf(path string) (places, error) {
	if p, ok := known.Load(path); ok {
		return p.(places), nil
	}
	f, err := elf.Open(path)
	if err != nil {
		return places{}, fmt.Errorf("open program: %w", err)
	}
	defer f.Close()
	symbols, err := f.Symbols()
	if err != nil || f.Type != elf.ET_EXEC {
		return places{}, fmt.Errorf("read symbols of a program of type %v: %w", f.Type, err)
	}
	p := places{status: -1}
	for _, s := range symbols {
		switch s.Name {
		case "runtime.allgptr":
			p.allgptr = int64(s.Value)
		case "runtime.allglen":
			p.allglen = int64(s.Value)
		}
	}
	if p.status, err = offset(f, "runtime.g", "atomicstatus"); err != nil {
		return places{}, err
	}
	if p.allgptr == 0 || p.allglen == 0 {
		return places{}, fmt.Errorf("%s has no list of goroutines", path)
	}
	known.Store(path, p)
	return p, nil
}

// offset is that of a field of a structure.
func offset(f *elf.File, structure, field string) (int64, error) {
	d, err := f.DWARF()
	if err != nil {
		return 0, fmt.Errorf("read types: %w", err)
	}
	r := d.Reader()
	for inside := false; ; {
		e, err := r.Next()
		if err != nil || e == nil {
			return 0, fmt.Errorf("no field %s.%s: %w", structure, field, err)
		}
		name, _ := e.Val(dwarf.AttrName).(string)
		switch {
		case e.Tag == dwarf.TagStructType:
			inside = name == structure
		case inside && e.Tag == dwarf.TagMember && name == field:
			at, _ := e.Val(dwarf.AttrDataMemberLoc).(int64)
			return at, nil
		}
	}
}

// Footprint holds the resource usage of a process, more precisely than [Usage]. Threads that have exited are not included.
type Footprint struct {
	CPU              time.Duration
	Switches         int64 // of context, voluntary or not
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
	f.Anonymous, f.Files = sumOf(dir+"status", "RssAnon:")<<10, sumOf(dir+"status", "RssFile:", "RssShmem:")<<10
	if f.CPU == 0 || f.Anonymous == 0 {
		p.lab.tb.Fatalf("%s: the kernel has no accounts of it", p.Name)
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

// Dropped returns the number of frames that the kernel has dropped since boot because a CPU's backlog queue was full. All labs and
// other traffic on the machine share these queues. So packet loss cannot be blamed on a gateway if this number has grown meanwhile.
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

// LiveHeap returns the bytes that were in use after the gateway's last garbage collection, with a resolution of 1 MiB. A collection
// runs at least every two minutes.
func (g *Gateway) LiveHeap() int {
	g.lab.tb.Helper()
	found := heapInTrace.FindAllStringSubmatch(g.Process.Log(), -1)
	if found == nil {
		g.lab.tb.Fatalf("%s has logged no garbage collection", g.Name)
	}
	n, _ := strconv.Atoi(found[len(found)-1][1])
	return n << 20
}
