package memory

import (
	"testing"
	"testing/fstest"
)

func filesOf(texts map[string]string) fstest.MapFS {
	root := fstest.MapFS{}
	for name, text := range texts {
		root[name] = &fstest.MapFile{Data: []byte(text)}
	}
	return root
}

func TestCgroupUsage(t *testing.T) {
	// Both formats of memory.stat describe 120 bytes in use, and a page cache that does not count.
	const (
		v1 = "cache 9000\nrss 1\ntotal_cache 9000\ntotal_rss 100\ntotal_shmem 20\n"
		v2 = "anon 100\nfile 9000\nshmem 20\n"
	)
	for _, c := range []struct{ name, cgroup, dir, stat string }{
		{"v2 service", "0::/system.slice/a.service\n", "/system.slice/a.service", v2},
		{"v2 container", "0::/\n", "", v2},
		{"v2 with the controller in the parent", "0::/a/b\n", "/a", v2},
		{"v1 beside v2", "0::/c\n4:memory:/a:b\n1:cpu:/d\n", "/memory/a:b", v1},
		{"v1 container", "4:memory:/docker/123\n0::/\n", "/memory", v1},
	} {
		t.Run(c.name, func(t *testing.T) {
			files := map[string]string{
				"proc/self/cgroup":                 c.cgroup,
				"sys/fs/cgroup/memory.stat":        "anon 7777\n",
				"sys/fs/cgroup/memory/memory.stat": "total_rss 7777\n",
			}
			files["sys/fs/cgroup"+c.dir+"/memory.stat"] = c.stat
			if got := cgroupUsage(filesOf(files)); got != 120 {
				t.Errorf("cgroupUsage = %d, want 120", got)
			}
		})
	}
	if got := cgroupUsage(filesOf(nil)); got != 0 {
		t.Errorf("cgroupUsage without cgroups = %d, want 0", got)
	}
}

func TestHostAvailable(t *testing.T) {
	info := "MemTotal:  500000 kB\nMemFree:  1000 kB\nMemAvailable:  3072 kB\nSwapFree:  1024 kB\n"
	if got := hostAvailable(filesOf(map[string]string{"proc/meminfo": info})); got != 4*mib {
		t.Errorf("hostAvailable = %d, want 4 MiB", got)
	}
	if got := hostAvailable(filesOf(nil)); got != unlimited {
		t.Errorf("hostAvailable without /proc = %d, want unlimited", got)
	}
}
