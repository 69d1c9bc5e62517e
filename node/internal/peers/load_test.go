package peers

import (
	"testing"
	"time"

	"gatemesh/mesh"
)

// A gateway's load is the newest that gossip or its own report gives. Only the report makes the gateway take devices.
func TestLoadFromGossipAndLinks(t *testing.T) {
	load := func(sessions int, version uint64) Load {
		return Load{Sessions: sessions, Capacity: 100, Version: version}
	}
	with := func(e Observed, gossiped Load) Observed {
		e.Member.Tags = gossiped.Tags()
		return e
	}
	report := func(l Load) Observed { return heartbeat(Report{Load: l, Serving: true}) }
	forged := Load{Capacity: MaxLoad, Standby: true, Version: 1 << 60}
	var v View
	for _, step := range []struct {
		name     string
		evidence Observed
		want     Load
		takes    bool
	}{
		{"gossip alone gives no device", with(observed(mesh.Changed, Discovered), load(1, 1)), load(1, 1), false},
		{"a link without a report gives no device", with(observed(mesh.Up, Syncing), load(1, 1)), load(1, 1), false},
		{"a report", with(report(load(3, 3)), load(1, 1)), load(3, 3), true},
		{"late gossip", with(observed(mesh.Changed, Up), load(2, 2)), load(3, 3), true},
		{"gossip is ahead", with(observed(mesh.Changed, Up), load(4, 4)), load(4, 4), true},
		{"a report without a load", with(report(Load{}), load(4, 4)), load(4, 4), true},
		{"forged gossip", with(observed(mesh.Changed, Up), forged), forged, true},
		{"the next report overrules the forged gossip", with(report(load(4, 4)), forged), load(4, 4), true},
		{"the forged gossip stays overruled", with(observed(mesh.Changed, Up), forged), load(4, 4), true},
		{"a burst", with(report(Load{Sessions: 4, Capacity: 100, Arriving: 9, Version: 4}), forged), Load{Sessions: 4, Capacity: 100, Arriving: 9, Version: 4}, true},
		{"gossip during the burst", with(observed(mesh.Changed, Up), load(6, 5)), Load{Sessions: 6, Capacity: 100, Arriving: 7, Version: 5}, true},
		{"gossip revives no gateway", with(observed(mesh.Down, Silent), load(7, 6)), Load{}, false},
	} {
		v = v.After(start, step.evidence)
		g := v.Of(other)
		g.Load.At = time.Time{}
		if g.Load != step.want {
			t.Errorf("%s: Load = %+v, want %+v", step.name, g.Load, step.want)
		}
		if g.Takes() != step.takes {
			t.Errorf("%s: Takes() = %v, want %v", step.name, g.Takes(), step.takes)
		}
		if g.Report.Standby {
			t.Errorf("%s: gossip has changed the role in the report", step.name)
		}
	}
}

func FuzzLoadOfTags(f *testing.F) {
	f.Add("standby", "7", "1024", "3")
	f.Add("active", "-1", "1", "1")
	f.Fuzz(func(t *testing.T, role, sessions, capacity, version string) {
		l := loadOfTags(map[string]string{tagRole: role, tagSessions: sessions, tagCapacity: capacity, tagVersion: version})
		if !l.valid() {
			t.Errorf("loadOfTags = %+v, which is invalid", l)
		}
		if again := loadOfTags(l.Tags()); again != l {
			t.Errorf("after a round trip the load is %+v, want %+v", again, l)
		}
	})
}
