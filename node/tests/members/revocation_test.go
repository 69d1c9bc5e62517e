package members

import (
	"fmt"
	"reflect"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
	"gatemesh/node/nodetest"
)

// fillableDisk is a volume of 200 MB that a test can fill.
type fillableDisk struct{ full atomic.Bool }

func (d *fillableDisk) use(cfg *node.Config) {
	cfg.Disk = func(string) (free, total uint64, err error) {
		if d.full.Load() {
			return 40 << 20, 200 << 20, nil // too little to write, enough to close
		}
		return 200 << 20, 200 << 20, nil
	}
}

// ownDeviceAt adds devices of the person who has a login until a gateway serves one, and returns that device.
func ownDeviceAt(f *nodetest.Fleet, g *nodetest.Gateway, l api.NewLogin) *nodetest.Device {
	f.T.Helper()
	for i := range 5 {
		private, e := nodetest.AddOwnDevice(f.T, g, l, fmt.Sprint("pc", i))
		d := f.Connect(len(f.Devices)+1+i, private, e, g)
		if d.Ping(nodetest.Inner, time.Second) && d.At(f.T, f.Gateways...) == g {
			return d
		}
	}
	f.T.Fatalf("%s serves no device of %s", g.Name, l.Name)
	return nil
}

func TestRevocationOnAFullDisk(t *testing.T) {
	t.Parallel()
	var disk, small fillableDisk
	nodetest.WithFleet(t, "holds within a second", 2, 12, func(f *nodetest.Fleet) {
		ctx, a, b := f.T.Context(), f.Gateways[0], f.Gateways[1]
		d := f.WantDevicesAt(b, 6)
		f.OK(nodetest.ErrorOf(a.API().Fleet.SetDetails(ctx, api.DetailChange{Devices: []string{d[1].Name}, Tag: []string{"desk"}})))
		rules := f.ChangeRules(a, api.RuleChange{Add: []api.NewRule{{From: d[0].Name, To: d[5].Name}, {From: "tag:desk", To: d[5].Name}}})
		_, err := a.API().Accounts.AddUser(ctx, api.NewUser{Name: "anna", Role: api.RoleAdmin, Password: "korrekt pferd"})
		f.OK(err)
		login := nodetest.AnnaAt(f.T, a)
		_, err = a.API().Accounts.AddUser(ctx, api.NewUser{Name: "bob", Password: "korrekt pferd", Role: api.RoleUser})
		f.OK(err)
		bob, err := a.API().Accounts.Login(ctx, api.Credentials{Name: "bob", Password: "korrekt pferd"})
		f.OK(err)
		own := ownDeviceAt(f, b, bob)
		token, err := a.API().Accounts.CreateAPIToken(ctx, api.NewAPIToken{Name: "ci", Role: api.RoleAdmin})
		f.OK(err)
		time.Sleep(time.Second)
		disk.full.Store(true)

		reaches := func(from, to *nodetest.Device) func() bool {
			return func() bool { return from.Ping(to.Inner, 200*time.Millisecond) }
		}
		connects := func(d *nodetest.Device) func() bool {
			return func() bool { d.Handshake(f.T); return d.Ping(nodetest.Inner, 200*time.Millisecond) }
		}
		accepts := func(secret string) func() bool {
			return func() bool { _, err := b.API().Accounts.Authenticate(ctx, secret); return err == nil }
		}
		for _, c := range []struct {
			what    string
			allowed func() bool
			revoke  func() error
		}{
			{"rule", reaches(d[0], d[5]), func() error {
				_, err := a.API().Rulebook.ChangeRules(ctx, api.RuleChange{Remove: []string{rules.Added[0].ID}})
				return err
			}},
			{"tag", reaches(d[1], d[5]), func() error {
				return nodetest.ErrorOf(a.API().Fleet.SetDetails(ctx, api.DetailChange{Devices: []string{d[1].Name}, Untag: []string{"desk"}}))
			}},
			{"disable", connects(d[2]), func() error {
				_, err := a.API().Fleet.ChangeDevice(ctx, d[2].Name, api.DeviceChange{Enabled: new(false)})
				return err
			}},
			{"remove", connects(d[3]), func() error { return a.API().Fleet.RemoveDevice(ctx, d[3].Name) }},
			{"rekey", connects(d[4]), func() error {
				_, err := a.API().Fleet.RekeyDevice(ctx, d[4].Name, api.NewKey{PublicKey: nodetest.NewPublicKey()})
				return err
			}},
			{"user disable", connects(own), func() error {
				_, err := a.API().Accounts.ChangeUser(ctx, "bob", api.UserChange{Disabled: new(true)})
				return err
			}},
			{"API token", accepts(token.Secret), func() error { return a.API().Accounts.RevokeAPIToken(ctx, "ci") }},
			{"user", accepts(login.Token), func() error { return a.API().Accounts.RemoveUser(ctx, "anna") }},
		} {
			if !c.allowed() {
				f.T.Fatalf("%s: not allowed before the revocation", c.what)
			}
			before := a.API().Position()
			f.OK(c.revoke())
			if stored, _ := a.API().Stored(ctx, before); stored != (rpc.Stored{On: 1, Of: 2}) { // waits 300 ms
				f.T.Errorf("%s: said to be stored on %+v", c.what, stored)
			}
			if c.allowed() {
				f.T.Errorf("%s: still allowed at the gateway with the full disk", c.what)
			}
		}
		if !d[5].Ping(nodetest.Inner, time.Second) || d[5].At(f.T, a, b) != b {
			f.T.Error("the gateway with the full disk no longer serves its other devices")
		}
	}, disk.use)

	nodetest.WithLongFleet(t, "too many changes for the memory", 2, 3, func(f *nodetest.Fleet) {
		ctx, a, b := f.T.Context(), f.Gateways[0], f.Gateways[1]
		nodetest.Must(a.API().Gateways.Drain(ctx, api.Drain{}))
		d, client, server := f.Devices[0], f.Devices[1], f.Devices[2]
		f.ChangeRules(a, api.RuleChange{Add: []api.NewRule{{From: client.Name, To: server.Name}}})
		reaches := func() bool { return client.Ping(server.Inner, 200*time.Millisecond) }
		f.Wait("the rule holds", 5*time.Second, reaches)
		rules := nodetest.Must(b.API().Rulebook.ListRules(ctx))
		token, err := a.API().Accounts.CreateAPIToken(ctx, api.NewAPIToken{Name: "ci", Role: api.RoleAdmin})
		f.OK(err)
		small.full.Store(true)
		batch := api.DeviceBatch{Details: api.Details{Note: new(strings.Repeat("n", 1000))}}
		for i := range 600 {
			batch.Devices = append(batch.Devices, api.BatchDevice{Name: fmt.Sprint("n", i), PublicKey: nodetest.NewPublicKey()})
		}
		plan, err := a.API().Fleet.PlanDevices(ctx, batch)
		f.OK(err)
		f.OK(a.API().Fleet.AddDevices(ctx, plan.Batch))
		time.Sleep(time.Second)
		if f.WantDevicesAt(b, 3); reaches() {
			f.T.Error("an outdated gateway passes flows of devices that cannot move")
		}
		if d.Ping(nodetest.Inner, 200*time.Millisecond) {
			f.T.Error("an outdated gateway answers a device, which may have been disabled")
		}
		if shown := nodetest.Must(b.API().Rulebook.ListRules(ctx)); !reflect.DeepEqual(shown, rules) {
			f.T.Errorf("the outdated gateway shows %+v, want %+v", shown, rules)
		}
		nodetest.Must(a.API().Gateways.Drain(ctx, api.Drain{Undo: true}))
		f.Wait("the device moves", 5*time.Second, func() bool { return d.Ping(nodetest.Inner, 100*time.Millisecond) && d.At(f.T, a, b) == a })
		if s, err := b.Status(ctx); err != nil || s.Ready || !strings.Contains(s.NotReady, "disk is full") {
			f.T.Errorf("status %+v, %v", s, err)
		}
		nodetest.WantAuthenticated(f.T, b, token.Secret, "disk is full")
		_, err = a.API().Fleet.ChangeDevice(ctx, d.Name, api.DeviceChange{Enabled: new(false)})
		f.OK(err)
		if time.Sleep(300 * time.Millisecond); d.Ping(nodetest.Inner, time.Second) {
			f.T.Error("a disabled device is served")
		}
		f.Wait("sync status names the revocation that it lacks", 10*time.Second, func() bool {
			lacked := syncOf(f.T, b).Peers[0].Has
			return lacked != nil && len(lacked.Objects) > 1 && lacked.Objects[0].Name == d.Name && lacked.Objects[0].Revokes
		})
		small.full.Store(false)
		f.Wait("it serves again", 10*time.Second, func() bool { return b.Ready(2) })
		if shown, err := b.API().Fleet.ShowDevice(ctx, d.Name); err != nil || shown.Enabled {
			f.T.Errorf("it serves devices before it has caught up: %v", err)
		}
		f.Wait("it takes devices", 5*time.Second, func() bool { _, err := a.API().Gateways.Drain(ctx, api.Drain{}); return err == nil })
		f.Wait("the rule holds there again", 5*time.Second, func() bool { return reaches() && server.At(f.T, a, b) == b })
	}, small.use)
}

// A push that keeps failing raises a critical alert. Once the push works again, that alert gives way to a warning.
func TestRepairedPushLeavesAWarning(t *testing.T) {
	t.Parallel()
	var disk fillableDisk
	nodetest.WithLongFleet(t, "the receiver's disk is full", 2, 0, func(f *nodetest.Fleet) {
		ctx, a := f.T.Context(), f.Gateways[0]
		alertsOfA := func(q api.AlertQuery) (all []string) {
			for _, alert := range nodetest.Must(a.API().Alerts.ListAlerts(ctx, q)) {
				if alert.Gateway == a.Name && alert.Category == "replication" {
					all = append(all, alert.Rule+" "+alert.Severity)
				}
			}
			slices.Sort(all)
			return all
		}
		waitFiring := func(want ...string) {
			f.T.Helper()
			for end := time.Now().Add(10 * time.Minute); !slices.Equal(alertsOfA(api.AlertQuery{}), want); time.Sleep(10 * time.Second) {
				if time.Now().After(end) {
					f.T.Fatalf("firing: %q, want %q", alertsOfA(api.AlertQuery{}), want)
				}
			}
		}
		disk.full.Store(true)
		batch := api.DeviceBatch{Details: api.Details{Note: new(strings.Repeat("n", 1000))}} // too large to be kept in memory
		for i := range 600 {
			batch.Devices = append(batch.Devices, api.BatchDevice{Name: fmt.Sprint("n", i), PublicKey: nodetest.NewPublicKey()})
		}
		f.OK(a.API().Fleet.AddDevices(ctx, nodetest.Must(a.API().Fleet.PlanDevices(ctx, batch)).Batch))
		const failed, repaired = "replication critical", "replication-repaired warning"
		waitFiring(failed)
		disk.full.Store(false)
		waitFiring(repaired)
		waitFiring()
		if got := alertsOfA(api.AlertQuery{All: true}); !slices.Equal(got, []string{failed, repaired}) {
			f.T.Errorf("resolved: %q", got)
		}
	}, disk.use)
}

// Every gateway names a gateway that lacks a revocation, and not one that lacks only harmless changes.
func TestWhoLacksARevocation(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "cut off", 3, 0, func(f *nodetest.Fleet) {
		ctx, a, b, c := f.T.Context(), f.Gateways[0], f.Gateways[1], f.Gateways[2]
		expect := func(when string, want int) {
			f.T.Helper()
			time.Sleep(7 * time.Second)
			for _, g := range []*nodetest.Gateway{a, b} {
				status, err := g.Status(ctx)
				f.OK(err)
				sync, err := g.API().Conflicts.SyncStatus(ctx)
				f.OK(err)
				warns := slices.ContainsFunc(status.Problems, func(p api.Check) bool { return strings.Contains(p.Text, "a revocation has not reached c;") })
				if warns != (want > 0) || sync.Peers[1].Revocations != want {
					f.T.Errorf("%s, at %s: %+v, %+v", when, g.Name, status.Problems, sync.Peers[1])
				}
			}
		}
		calm := func() {
			time.Sleep(700 * time.Millisecond)
			if found := replicationProblems(f.T, a, b, c); found != nil {
				f.T.Errorf("a false alarm: %+v", found)
			}
		}
		for i := range 20 { // while all are connected, no stream of revocations raises an alarm
			at := f.Gateways[i%2]
			f.Enrol(at, "brief")
			f.OK(at.API().Fleet.RemoveDevice(ctx, "brief"))
			calm()
		}
		for range 12 {
			calm()
		}
		f.Split(f.Sides(c))
		f.Enrol(a, "laptop")
		expect("a device was added", 0)
		_, err := a.API().Fleet.ChangeDevice(ctx, "laptop", api.DeviceChange{Enabled: new(false)})
		f.OK(err)
		expect("the device was disabled", 1)
		f.Heal()
		f.WaitReady(time.Minute, a, b, c)
		expect("connected again", 0)
	})
}

// A thief joins one gateway with the stolen key before the eviction, and one afterwards at a member that is cut off. Neither
// gets the new key until an administrator admits it.
func TestEvictionEndsWhatTheThiefMade(t *testing.T) {
	testenv.SkipUnlessLong(t, "a variant of TestThiefWritesThroughAnAbsentMember")
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w, ctx := nodetest.New(t, 33), t.Context()
		a, b, stolen := nodetest.Three(t, w)
		since := time.Now()
		early, late := w.Gateway(4, "early"), w.Gateway(5, "late")
		early.Start(func(cfg *node.Config) { cfg.Join = a.Addr.String() })
		w.WaitReady(15*time.Second, a, b, stolen, early)
		token, err := a.API().Accounts.CreateAPIToken(ctx, api.NewAPIToken{Name: "child", Role: api.RoleAdmin})
		if err != nil {
			t.Fatal(err)
		}
		stolen.Kill()
		w.Split(nodetest.Addrs(a.Addr, early.Addr), nodetest.Addrs(b.Addr, late.Addr))
		e, err := a.API().Trust.EvictGateway(ctx, stolen.Name, api.EvictOptions{Since: since})
		if err != nil || len(e.Suspended) != 1 || e.Suspended[0].Name != "early" || e.Suspended[0].Sponsor != "a" ||
			len(e.Members) != 2 || !slices.Equal(e.APITokens, []string{"child"}) {
			t.Fatalf("%+v, %v", e, err)
		}
		nodetest.WantAuthenticated(t, a, token.Secret, "suspended")
		if s, err := a.Status(ctx); err != nil || !strings.Contains(fmt.Sprint(s.Problems), "receive no changes: early") {
			t.Errorf("%+v, %v", s.Problems, err)
		}
		listed, err := a.API().Gateways.ListGateways(ctx)
		if err != nil || !slices.ContainsFunc(listed, func(g api.Gateway) bool { return g.Name == "early" && g.State == api.Suspended }) {
			t.Errorf("early is not listed as suspended: %+v, %v", listed, err)
		}
		late.Start(func(cfg *node.Config) { cfg.Join = b.Addr.String() })
		w.WaitReady(30*time.Second, b, late)

		w.Unsplit(nodetest.Addrs(a.Addr), nodetest.Addrs(late.Addr)) // late has only b's statement to show
		time.Sleep(15 * time.Second)
		w.Unsplit(nodetest.Addrs(a.Addr, early.Addr), nodetest.Addrs(b.Addr, late.Addr))
		w.WaitReady(30*time.Second, a, b)
		time.Sleep(10 * time.Second)
		for _, g := range []*nodetest.Gateway{early, late} {
			if _, err := g.API().Trust.ClusterKey(ctx); !nodetest.Refused(err, "no cluster key is valid") { // it knows that the old key has ended
				t.Errorf("%s has a key: %v", g.Name, err)
			}
		}
		for _, name := range []string{"early", "late"} {
			if _, err := b.API().Trust.ReadmitGateway(ctx, name); err != nil {
				t.Fatal(err)
			}
		}
		w.WaitReady(30*time.Second, a, b, early, late)
		if key := nodetest.ClusterKey(t, a); key == w.Key || nodetest.ClusterKey(t, early) != key || nodetest.ClusterKey(t, late) != key {
			t.Error("admitted gateways lack the new key")
		}
	})
}
