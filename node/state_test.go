package node_test

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/membership"
	"gatemesh/node/nodetest"
)

// markers are the files in which earlier versions kept the state of a gateway. Earlier ones take precedence.
var markers = []struct{ name, text string }{
	{"reset.json", `{"saved":"before","seed":"` + strings.Repeat("ab", 32) + `"}`},
	{"evicted.json", `{"at":"2026-01-02T03:04:05Z","by":["b"]}`},
	{"restored", "2026-01-02T03:04:05Z\n"},
	{"joining.json", `{"key":"KEY","join":"10.0.0.1"}`},
	{"on-trial", "before\n"},
	{"claimed", "before\n"},
	{"twin.json", `{"cluster":"ab","at":"2026-01-02T03:04:05Z"}`},
}

// TestRestartInEachState has a gateway go through its states, and restarts it in each.
func TestRestartInEachState(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 1101)
		a, b := w.Gateway(1, "a"), w.Gateway(2, "b")
		a.Start()
		time.Sleep(300 * time.Millisecond)
		b.Start()
		w.WaitReady(10*time.Second, a, b)
		is := func(state, reason string) {
			t.Helper()
			w.Wait("state "+state, 20*time.Second, func() bool {
				s, err := b.Status(t.Context())
				return err == nil && s.State == state && strings.Contains(s.Reason, reason) && (s.Reason == "") == (reason == "") &&
					s.Gateways == 2
			})
		}
		restart := func() {
			b.Stop()
			b.Start()
		}
		role := func(role string) {
			t.Helper()
			if _, err := a.SetRole(t.Context(), b.Name, api.RoleChange{Role: role}); err != nil {
				t.Fatal(err)
			}
		}

		is("active", "")
		restart()
		is("active", "")
		role(api.Standby)
		is("standby", "")
		restart()
		is("standby", "")
		role(api.Active)
		is("active", "")
		if _, err := b.Drain(t.Context(), api.Drain{}); err != nil {
			t.Fatal(err)
		}
		is("draining", "administrator")
		restart() // as somebody does who has maintained the host
		is("active", "")

		if _, err := a.EvictGateway(t.Context(), b.Name); err != nil {
			t.Fatal(err)
		}
		evicted := func() {
			t.Helper()
			if err := b.Ended(20 * time.Second); err == nil || !strings.Contains(err.Error(), "evicted") {
				t.Errorf("it ended with %v", err)
			}
		}
		evicted()
		b.Start()
		evicted()
	})
}

// TestContradictingMarkers starts a gateway on the marker files of an earlier version that contradict each other: each
// with all that it overrules. One time the gateway is a member, the other time it is in no cluster yet. What becomes of
// each pair of them is tested in package datadir.
func TestContradictingMarkers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 1100)
		a, b := w.Gateway(1, "a"), w.Gateway(2, "b")
		a.Start()
		w.WaitReady(10*time.Second, a)
		w.Enrol(a, "laptop")
		key := clusterKey(t, a).String()
		b.Start(func(cfg *node.Config) { cfg.Join = a.Addr.String() })
		w.WaitReady(10*time.Second, a, b)
		id := status(t, b).ID
		b.Stop()
		_ = os.Remove(filepath.Join(b.Dir(), "store", "BALLAST")) // or each copy writes its 256 MB
		for i, rules := range markers {
			for _, member := range []bool{true, false} {
				what := fmt.Sprintf("%s, member %v", rules.name, member)
				dir := filepath.Join(t.TempDir(), "data")
				if err := os.Mkdir(dir, 0o700); err != nil {
					t.Fatal(err)
				}
				if member {
					if err := os.CopyFS(dir, os.DirFS(b.Dir())); err != nil {
						t.Fatal(err)
					}
				}
				for _, m := range markers[i:] {
					text := strings.ReplaceAll(m.text, "KEY", key)
					if err := os.WriteFile(filepath.Join(dir, m.name), []byte(text), 0o600); err != nil {
						t.Fatal(err)
					}
				}
				b.Start(func(cfg *node.Config) { cfg.Data = dir })
				ends := ""
				switch {
				case rules.name == "evicted.json":
					ends = "evicted"
				case rules.name == "restored" && !member:
					ends = "restore"
				case rules.name == "on-trial" && !member: // it does not know what it was joining
					ends = membership.ErrReset.Error()
				}
				if ends != "" {
					if err := b.Ended(time.Minute); err == nil || !strings.Contains(err.Error(), ends) {
						t.Errorf("%s: it ended with %v", what, err)
					}
					continue
				}
				w.WaitReady(30*time.Second, a, b)
				if same := status(t, b).ID == id; same != (member && rules.name != "reset.json") || namesAt(t, b) != "laptop" {
					t.Errorf("%s: the same gateway %v, with devices %q", what, same, namesAt(t, b))
				}
				b.Stop()
				if _, err := os.Stat(filepath.Join(dir, "before/store/MANIFEST")); rules.name == "reset.json" && err != nil {
					t.Errorf("%s: what it was is lost: %v", what, err)
				}
			}
		}
	})
}
