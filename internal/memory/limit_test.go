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
	const v1, v2 = "cache 9000\nrss 1\ntotal_cache 9000\ntotal_rss 100\ntotal_shmem 20\n", "anon 100\nfile 9000\nshmem 20\n"
	for _, c := range []struct{ name, cgroup, dir, stat string }{
		{"v2 service", "0::/system.slice/a.service\n", "/system.slice/a.service", v2},
		{"v2 container", "0::/\n", "", v2},
		{"v2 with the controller in the parent", "0::/a/b\n", "/a", v2},
		{"v1 beside v2", "0::/c\n4:memory:/a:b\n1:cpu:/d\n", "/memory/a:b", v1},
		{"v1 container", "4:memory:/docker/123\n0::/\n", "/memory", v1},
	} {
		files := map[string]string{
			"proc/self/cgroup":          c.cgroup,
			"sys/fs/cgroup/memory.stat": "anon 7777\n", "sys/fs/cgroup/memory/memory.stat": "total_rss 7777\n",
		}
		files["sys/fs/cgroup"+c.dir+"/memory.stat"] = c.stat
		if got := cgroupUsage(filesOf(files)); got != 120 {
			t.Errorf("%s: got %d, want 120", c.name, got)
		}
	}
	if got := cgroupUsage(filesOf(nil)); got != 0 {
		t.Errorf("without cgroups: got %d", got)
	}
}

func TestHostAvailable(t *testing.T) {
	info := "MemTotal:  500000 kB\nMemFree:  1000 kB\nMemAvailable:  3072 kB\nSwapFree:  1024 kB\n"
	if got := hostAvailable(filesOf(map[string]string{"proc/meminfo": info})); got != 4*mib {
		t.Errorf("got %d, want 4 MiB", got)
	}
	if got := hostAvailable(filesOf(nil)); got != unlimited {
		t.Errorf("without /proc: got %d", got)
	}
}
