package membership

import (
	"crypto/ed25519"
	"testing"
	"time"

	"gatemesh/cluster"
	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/node/internal/peers"
)

func TestEphemeralOverdue(t *testing.T) {
	type other struct {
		absent                time.Duration // 0: alive
		exited, late, unknown bool          // late: admitted a minute ago; unknown: never linked
	}
	now, alive, late, silent := time.Now(), other{}, other{late: true}, other{absent: time.Hour}
	exited := other{absent: time.Hour, exited: true}
	for name, c := range map[string]struct {
		others []other // the first is the ephemeral gateway
		want   bool
	}{
		"alive":                          {[]other{alive, alive}, false},
		"too early":                      {[]other{{absent: 9 * time.Minute, exited: true}, alive}, false},
		"larger side":                    {[]other{silent, alive}, true},
		"tie":                            {[]other{silent}, false},
		"tie of four":                    {[]other{silent, silent, alive}, false},
		"smaller side, days later":       {[]other{{absent: 3 * day}, {absent: 3 * day}}, false},
		"smaller side, exited":           {[]other{exited, silent, silent}, false},
		"others have exited":             {[]other{silent, exited, exited, alive}, false},
		"lost at different times":        {[]other{silent, {absent: 2 * time.Hour}, {absent: 3 * time.Hour}, alive}, false},
		"admitted during the split":      {[]other{silent, late, late}, false},
		"absent since before this start": {[]other{{absent: time.Hour, unknown: true}, alive, alive}, false},
	} {
		var members []cluster.Admission
		var view peers.View
		for i, o := range append(c.others, alive) { // the last is this gateway
			key := ed25519.PublicKey(append(make([]byte, 31), byte(i)))
			a := cluster.Admission{Key: key, At: now.Add(-30 * day)}
			p := mesh.Member{ID: gateway.IDOf(key), Key: key, Status: mesh.Alive, Exited: o.exited, Since: now.Add(-o.absent)}
			if o.absent > 0 {
				p.Status = mesh.Failed
			}
			if o.late {
				a.At = now.Add(-time.Minute)
			}
			if o.unknown {
				p.Key = nil
			}
			members = append(members, a)
			if i < len(c.others) {
				view = view.After(now, peers.Observed{Event: mesh.Event{Kind: mesh.Changed, Member: p}})
			}
		}
		first, self := gateway.IDOf(members[0].Key), gateway.IDOf(members[len(c.others)].Key)
		if got := overdue(first, self, members, view, now); got != c.want {
			t.Errorf("%s: got %v", name, got)
		}
	}
}
