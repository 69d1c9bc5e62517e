//go:build mutation

package e2e

import (
	"cmp"
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

// mutation is a mistake in the product, and a test that must fail because of the mistake.
type mutation struct {
	name      string
	edits     []sourceEdit
	pkg, test string
	flags     []string // for the test binary
	failure   string   // regular expression for the test's message, so that a failure for another reason does not count
}

// sourceEdit replaces text that occurs exactly once in a file.
type sourceEdit struct{ file, old, new string }

// inFailover returns a mutation that the simulator of the session core must catch.
func inFailover(name, file, old, new string) mutation {
	if !strings.Contains(file, "/") {
		file = "node/internal/session/core/" + file
	}
	return mutation{
		name: "failover: " + name, edits: []sourceEdit{{file, old, new}},
		pkg: "./node/internal/session/core", test: "TestSimulatorScripts", failure: `core_test.go:\d+: .*`,
	}
}

var mutations = []mutation{
	inFailover("no fence", "fence.go", "return now.Add(FenceLease)", "return now.Add(time.Hour)"),
	inFailover("overlapping counter ranges", "vpn/session_export.go", "r.first + uint64(n)*sub.size()", "r.first + uint64(n-1)*sub.size()"),
	inFailover("an old term wins", "cluster/placement/table.go", "return r.term > o.term", "return r.term < o.term"),
	inFailover("terms follow the clock alone", "cluster/placement/table.go", "return max(stamp, r.term+1)", "return stamp"),
	inFailover("a claim does not stop the former serving gateway", "phase.go", "c.enter(d, Passive, ClaimedElsewhere, row.Gateway)\n", ""),
	inFailover("a claim does not pause the engine", "phase.go", "		c.emit(Pause(d.key))\n", ""),
	inFailover("new keys are not copied", "phase.go", "	d.standby = standbyCopy{}\n	c.stop(&d.timers, timerCopy)\n	c.onNewRoute", "	c.onNewRoute"),
	inFailover("only the first successor acts", "failover.go", "rank >= 0 {", "rank == 0 {"),
	inFailover("a device that stays is not taken back", "phase.go", "case d.phase == Passive && !own.stopping():", "case false:"),
	inFailover("a gateway that receives nothing claims devices", "node/internal/session/core/split/policy.go", "return !p.Claims() && p.IsUnreachable(serving)", "return false"),
	inFailover("a refused session stays paused", "transfer.go", "c.emit(Unpause(d.key))\n", ""),
	inFailover("no re-handshake with a silent device", "failover.go", "c.rehandshakeSilent()\n", ""),
	inFailover("a revoked device is still tried", "failover.go", "; !allowed {\n", "; !allowed {\nc.enter(d, Initiating, why, row.Gateway)\n"),
	inFailover("burst: a late backup peer is a reboot", "presence.go", "case f.late:", "case false:"),
	inFailover("burst: a queued backup peer is a reboot", "presence.go", "f.age+dialRetry", "f.age"),
	inFailover("burst: a deferred rekey is a reboot", "presence.go", " || c.burst.within(stableAfter, c.now)", ""),
	inFailover("burst: a second backup peer is a reboot", "presence.go", "return first && ", "return false && "),
	inFailover("burst: a reboot that looks late is missed", "timer.go", "c.checkReboot(d)", ""),
	inFailover("burst: responses are computed twice", "proxy.go", "case c.inBurst():", "case false:"),
	inFailover("burst: rebalancing does not wait", "rebalance.go", " || c.burst.within(stableAfter, c.now)", ""),
	inFailover("batch: idle rekeys do not wait", "standby.go", "return idleBatch", "return 0"),
	inFailover("batch: busy rekeys wait", "standby.go", "Idle > SilentAfter", "Idle >= 0"),
	inFailover("batch: rekeys behind a balancer wait", "standby.go", "c.isBalanced(serving), ", ""),

	// The plain `go test ./...` catches these mistakes.
	{
		name:  "nothing wakes at the expiry of a rule",
		edits: []sourceEdit{{"node/internal/rules/expiry.go", "c.logins.change.IsZero() && c.expiry.IsZero()", "c.logins.change.IsZero()"}},
		pkg:   "./node/tests/traffic", test: "TestRuleExpiresOnBothSidesOfSplit", failure: `after the expiry: .*`,
	},
	{
		name:  "a rule expires by the wall clock alone",
		edits: []sourceEdit{{"node/networks.go", "n.store.LatestNow", "n.cfg.Now"}},
		pkg:   "./node/tests/traffic", test: "TestRuleExpiryAndClocks", failure: `at the true time of the expiry: .*`,
	},
	{
		name:  "an operator changes the device of a record",
		edits: []sourceEdit{{"node/internal/rules/privileges.go", "case p.Named.targets[d.RuleIDOrNew()]:", "case false:"}},
		pkg:   "./node/internal/service", test: "TestNoSequenceOfOperationsGainsAccess", failure: `.*(published|wiki\.test).*`,
	},
	{
		name:  "a wildcard replaces the provider's name",
		edits: []sourceEdit{{"node/internal/network/dns/records.go", "records == nil || s.IsRequired(from, name)", "records == nil"}},
		pkg:   "./node/internal/network/dns", test: "TestRecords", failure: `a required name: .*`,
	},
	{
		name:  "answer a replayed initiation",
		edits: []sourceEdit{{"vpn/respond.go", "case !after(ts, f.received),", "case after(f.received, ts),"}},
		pkg:   "./vpn", test: "TestReplayedInitiationIsRefused", failure: `\d+ responses to replays`,
	},
	{
		name:  "reuse a counter range",
		edits: []sourceEdit{{"vpn/keypair.go", "	s.subrangesGiven++\n", ""}},
		pkg:   "./vpn", test: "TestEachExportHasItsOwnCounters", failure: `export \d+ has counters of an earlier export`,
	},
	{
		name: "repeat a call whose link has broken",
		edits: []sourceEdit{{
			"mesh/message.go", "	case <-l.done:\n		return nil, ErrNotLinked\n",
			"	case <-l.done:\n		time.Sleep(3 * time.Second)\n		return m.Call(ctx, to, kind, payload)\n",
		}},
		pkg: "./mesh", test: "TestCallIsHandledAtMostOnce", failure: `call \d+ was handled 2 times`,
	},
	{
		name:  "prune the mark of a finished eviction",
		edits: []sourceEdit{{"cluster/epoch_prune.go", "	if e.Since == 0 {\n", "	if true {\n"}},
		pkg:   "./cluster", test: "TestPrunedEvictionStaysFinished", failure: `the eviction is no longer finished`,
	},
	{
		name:  "let a file undo a removal by hand",
		edits: []sourceEdit{{"cluster/device_return.go", "Blocked: d.byHand || (", "Blocked: ("}},
		pkg:   "./node/internal/service", test: "TestAppliesUndoNoRevocation", failure: `was revoked, and is enabled`,
	},
	{
		name: "ignore the send fence",
		edits: []sourceEdit{
			{"vpn/engine.go", "	if e.fenced() {\n		e.count.fenced.Add(uint64(len(messages)))\n		return false\n	}\n", ""},
		},
		pkg: "./vpn", test: "TestFence", failure: `\d+ messages left after the deadline`,
	},
	{
		name:  "let a disabled device in",
		edits: []sourceEdit{{"node/internal/session/engine.go", "return a, a.Enabled && !m.cfg.Expired(", "return a, !m.cfg.Expired("}},
		pkg:   "./node/tests/failover", test: "TestDisable", failure: `a counts 1 sessions`,
	},
	{
		name:  "pass a forbidden packet",
		edits: []sourceEdit{{"vpn/forward.go", "	case !passes:\n", "	case !passes && facts.WithDevice:\n"}},
		pkg:   "./vpn", test: "TestForbiddenPacketIsDropped", failure: `forbidden packets have reached the network`,
	},
	{
		name:  "acknowledge a write before the fsync",
		edits: []sourceEdit{{"cluster/disk/open.go", "WithSyncWrites(true)", "WithSyncWrites(false)"}},
		pkg:   "./cluster", test: "TestAcknowledgedWriteIsOnDisk", failure: `acknowledged while .* not on the disk`,
	},
	{
		name:  "read a commit before its snapshot is published",
		edits: []sourceEdit{{"cluster/snapshot.go", "version <= s.config.Load().version {", "version >= 0 {"}},
		pkg:   "./cluster", test: "TestEffectsOfTheStateRead", failure: `1 admitted = true`,
	},
	{
		name:  "never start gossip",
		edits: []sourceEdit{{"mesh/gossip.go", "loop.Wait(ctx, m.SingleGatewayEnded(), nil)", "loop.Wait(ctx, nil, nil)"}},
		pkg:   "./mesh", test: "TestGossipIntroducesMembers", failure: `the ends of the chain are linked`,
	},
	{
		name:  "gossip only the first load",
		edits: []sourceEdit{{"node/internal/session/heartbeat.go", "m.mesh.SetTags(load.Tags())", "m.mesh.SetTags(peers.Load{Capacity: load.Capacity, Version: 1}.Tags())"}},
		pkg:   "./node/tests/failover", test: "TestGossipAloneSpreadsDevices", failure: `the devices are not spread`,
	},

	// The design of the replication rules these mistakes out.
	foundBySimulator("timestamp-only ties", []sourceEdit{
		{"cluster/crdt/cell.go", "	return bytes.Compare(s.Replica[:], o.Replica[:])\n", "	return 0\n"},
		{"cluster/crdt/cell.go", "		bytes.Compare(c.Raw, o.Raw),\n", "		bytes.Compare(nil, nil),\n"},
	}),
	foundBySimulator("bounded clock without the bump", []sourceEdit{
		{"cluster/crdt/tx.go", "		c.Stamp.Time = max(c.Stamp.Time, old.Stamp.Time+1)\n", ""},
	}),
	foundBySimulator("vector moved with the first part", []sourceEdit{
		{"cluster/crdt/delta.go", "type packer struct {\n", "type packer struct {\n	every wirePart\n"},
		{
			"cluster/crdt/delta.go", "	if cloned {\n",
			"	p.every = partWithHeads(slices.SortedFunc(maps.Keys(missing.heads), compareReplicas), missing.heads)\n" +
				"	p.every.Last, p.every.From = true, new(missing.from.wire())\n	if cloned {\n",
		},
		{"cluster/crdt/delta.go", "		if err := p.send(wirePart{}); err != nil {\n			return err\n		}\n	}\n	p.part = ", "		if err := p.send(p.every); err != nil {\n			return err\n		}\n	}\n	p.part = "},
	}),
	foundBySimulator("cells beyond the sender's vector left out", []sourceEdit{
		{"cluster/crdt/summary.go", "r.Cells > 0 && r.Last > covered", "r.Cells > 0 && r.Seq > covered"},
	}),
	foundBySimulator("seq reused after a rollback", []sourceEdit{
		{"cluster/crdt/store.go", "	s.newIncarnation()\n", "	same := NewReplicaID(s.node, 1)\n	s.replica.Store(&same)\n"},
	}),

	// A purge that comes too early costs only a full sync. The mistakes that bring deleted data back are in that sync.
	foundByStory("TestSimulatorChurn", "purges not announced", []sourceEdit{
		{"cluster/crdt/fullsync.go", "	h.Purged = max(h.Purged, c.Seq)\n", ""},
	}),
	foundByStory("TestSimulatorChurn", "purges not passed on", []sourceEdit{
		{"cluster/crdt/merge.go", "		h.Purged = min(max(h.Purged, p.purged[id]), h.Seq)\n", ""},
	}),
	foundByStory("TestSimulatorChurn", "full sync drops late writes", []sourceEdit{
		{"cluster/crdt/fullsync.go", "!ok && last.to.Has(&c) {", "!ok {"},
	}),
	foundByStory("TestSimulatorChurn", "forgotten gateways not kept out", []sourceEdit{
		{"cluster/membership.go", "removed || v.evicted[n] != nil || v.isForgotten(n) {", "removed || v.evicted[n] != nil {"},
	}),
	foundByStory("TestSimulatorRenewals", "purged deletions not listed", []sourceEdit{
		{"cluster/crdt/base.go", "	if !x.lacksPurged {\n", "	if true {\n"},
	}),
	foundByStory("TestSimulatorRenewals", "forgotten gateways not listed", []sourceEdit{
		{"cluster/dropped.go", "range filter(forgotten, renewal.Lists) {", "range forgotten[:0] {"},
	}),
}

// foundBySimulator returns a mutation that the simulator of the replication must find within 10,000 seeds.
func foundBySimulator(name string, edits []sourceEdit) mutation {
	return foundByStory("TestSimulator", name, edits)
}

// foundByStory is like foundBySimulator for one of the simulator's other stories.
func foundByStory(test, name string, edits []sourceEdit) mutation {
	return mutation{
		name: name, edits: edits,
		pkg: "./cluster", test: test, flags: []string{"-cluster.seeds=10000"}, failure: `seed \d+: .*`,
	}
}

// TestMutations checks the tests: it makes one mistake at a time, in an overlay that leaves the source files alone, and
// requires that the named test fails in its small form. A build failure does not count.
//
//	go test -tags mutation -run TestMutations -v ./node/cli/e2e
func TestMutations(t *testing.T) {
	for _, m := range mutations {
		t.Run(m.name, func(t *testing.T) {
			t.Parallel()
			args := []string{"test", "-count=1", "-vet=off", "-overlay", writeOverlay(t, m.edits), "-run", "^" + m.test + "$", m.pkg}
			cmd := exec.CommandContext(t.Context(), "go", append(args, m.flags...)...)
			cmd.Env = append(os.Environ(), "GATEMESH_TEST=")
			out, err := cmd.CombinedOutput()
			if err == nil {
				t.Fatalf("%s does not catch the mistake:\n%s", m.test, out)
			}
			message := regexp.MustCompile(m.failure).Find(out)
			if message == nil || !strings.Contains(string(out), "--- FAIL: "+m.test+" ") {
				t.Fatalf("want a failure of %s that matches %q, got %v:\n%s", m.test, m.failure, err, out)
			}
			t.Logf("%s: %s", m.test, message)
		})
	}
}

// writeOverlay writes edited copies of the source files, and returns the file for the go command's -overlay flag.
func writeOverlay(t *testing.T, edits []sourceEdit) string {
	t.Helper()
	write := func(name string, content []byte) string {
		path := filepath.Join(t.TempDir(), name)
		if err := os.WriteFile(path, content, 0o600); err != nil {
			t.Fatal(err)
		}
		return path
	}
	copies := map[string]string{}
	for _, e := range edits {
		text, err := os.ReadFile(cmp.Or(copies[e.file], e.file))
		if err != nil {
			t.Fatal(err)
		}
		if n := strings.Count(string(text), e.old); n != 1 {
			t.Fatalf("%s contains %q %d times, want once: adapt the mutation to the source", e.file, e.old, n)
		}
		copies[e.file] = write(filepath.Base(e.file), []byte(strings.Replace(string(text), e.old, e.new, 1)))
	}
	overlay, err := json.Marshal(map[string]any{"Replace": copies})
	if err != nil {
		t.Fatal(err)
	}
	return write("overlay.json", overlay)
}
