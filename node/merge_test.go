package node_test

import (
	"bytes"
	"encoding/json"
	"fmt"
	"log/slog"
	"maps"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"time"

	"gatemesh/cluster"
	"gatemesh/internal/testenv"
	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/nodetest"
)

// instance is one object of a subject.
type instance struct {
	name    string
	n       int
	gateway string // ID of the first gateway
}

func (i instance) ruleID() string {
	from, to := cluster.Selector{Kind: cluster.SelectTag, Name: i.name}, cluster.Selector{Kind: cluster.SelectInternet}
	return succeeds(cluster.NewRule(from, to, "", "")).ID
}

// expand replaces the words that begin with $. Each call has a new $key.
func (i instance) expand(text, side string) string {
	key, network := "", fmt.Sprintf("10.%d.%d.", 100+i.n/256, i.n%256)
	if strings.Contains(text, "$key") {
		key = newPublicKey()
	}
	return strings.NewReplacer(
		"$name", i.name, "$n", fmt.Sprint(i.n), "$side", side, "$key", key, "$prefix", network+"0/24", "$host", network+"5",
		"$rule", i.ruleID(), "$secret", fmt.Sprintf("%026d", i.n), "$gateway", i.gateway,
	).Replace(text)
}

// side is a gateway on one side of a split.
type side struct {
	*nodetest.Gateway
	t       *testing.T
	name    string
	store   *cluster.Store
	handler http.Handler
}

func sideOf(t *testing.T, g *nodetest.Gateway, name string) side {
	store, _ := node.Inside(g.Node)
	return side{g, t, name, store, api.Handler(g.Service, slog.New(slog.DiscardHandler))}
}

// try sends an edit, and returns the answer if the edit was refused.
func (s side) try(e edit, i instance) (refusal string) {
	path := strings.Replace(e.op.Path, "{ref}", i.expand(e.ref, s.name), 1)
	r, answer := httptest.NewRequest(e.op.Method, path, strings.NewReader(i.expand(e.body, s.name))), httptest.NewRecorder()
	r.Header.Set("Content-Type", "application/json")
	if s.handler.ServeHTTP(answer, r); answer.Code == http.StatusOK {
		return ""
	}
	return fmt.Sprint(answer.Code, " ", answer.Body)
}

func (s side) must(e edit, i instance) {
	if refusal := s.try(e, i); refusal != "" {
		s.t.Fatalf("%v: %s", e, refusal)
	}
}

func (e edit) String() string { return fmt.Sprint(e.op, " ", e.body) }

// object holds the fields of an object. Each element of a list that merges by element is a field of its own.
type object map[string]string

func objectOf(values ...any) object {
	o := object{}
	for _, v := range values {
		var fields map[string]json.RawMessage
		_ = json.Unmarshal(succeeds(json.Marshal(v)), &fields)
		for name, value := range fields {
			o[name] = string(value)
		}
	}
	return o
}

func (o object) with(list string, elements []string) object {
	delete(o, list)
	for _, element := range elements {
		o[list+"/"+element] = "yes"
	}
	return o
}

// objects returns the objects of all subjects.
func (s side) objects() map[string]object {
	book := succeeds(s.store.Rulebook())
	all := map[string]object{"cluster": objectOf(book.Defaults)}
	for _, name := range []string{cluster.SettingPolicy, cluster.SettingOwnDevices} {
		all["cluster"][name] = succeeds(s.store.AdminSetting(name))
	}
	for _, d := range s.store.Devices() {
		o := objectOf(d.Device).with("Tags", d.Tags.List())
		o["file"], all[fmt.Sprint("device ", d.ID)] = fmt.Sprint(*d.File), o
	}
	for _, u := range succeeds(s.store.Users()) {
		u.Seal = ""
		all["user "+u.Name] = objectOf(u).with("Groups", u.Groups)
	}
	for _, n := range succeeds(s.store.NetworksWithoutRoutes()) {
		all["network "+n.Name] = objectOf(n)
	}
	for _, r := range book.Rules {
		all["rule "+r.ID] = objectOf(r)
	}
	for _, g := range succeeds(s.store.Grants(cluster.GrantEnrolKey)) {
		all["enrol key "+g.Name] = objectOf(g.Enrol, map[string]time.Time{"Expires": g.Expires})
	}
	for _, r := range succeeds(s.ListAlertRules(s.t.Context())) {
		r.Changed = false
		all["alert rule "+r.Name] = objectOf(r)
	}
	for _, g := range succeeds(s.store.Gateways()) {
		all["gateway "+g.Node.String()] = objectOf(g)
	}
	s.addTags(all)
	return all
}

func (s side) addTags(all map[string]object) {
	set := func(tag, field, value string) {
		if all["tag "+tag] == nil {
			all["tag "+tag] = object{}
		}
		all["tag "+tag][field] = value
	}
	for _, r := range succeeds(s.store.LoginPolicy()).Requirements {
		set(r.Devices.Name, "login", r.Lifetime.String())
	}
	for _, p := range succeeds(s.store.Preferences()) {
		set(p.Tag, "prefer", p.Target())
	}
}

// A trial makes one edit of an object at one gateway, and another edit at another gateway that does not know of the first edit.
type trial struct {
	first, second edit
	repeats       bool // the second gateway makes the first edit too, before the second edit
}

// trials returns every ordered pair of edits. Each restriction that is a record is also tried against a gateway that repeats it.
func (s subject) trials() (all []trial) {
	for _, first := range s.edits {
		for _, second := range s.edits {
			if all = append(all, trial{first, second, false}); first.restricts.record {
				all = append(all, trial{first, second, true})
			}
		}
	}
	return all
}

// check compares an object after a merge with the object before the split, and on each side of the split.
func (x trial) check(before, first, second, merged object) error {
	if r := x.first.restricts; r.holds != nil && !r.holds(before, first, merged) {
		return fmt.Errorf("the restriction is lost: %v", merged)
	}
	if r := x.second.restricts; r.holds != nil && !x.repeats && !r.holds(before, second, merged) {
		return fmt.Errorf("the second restriction is lost: %v", merged)
	}
	if (!x.first.lifts && maps.Equal(before, first)) || (!x.second.lifts && !x.repeats && maps.Equal(before, second)) {
		return fmt.Errorf("an edit has changed nothing: %v", before)
	}
	if first == nil || second == nil { // a removal, which is checked above
		return nil
	}
	for _, o := range []object{before, first, second, merged} {
		for field := range o {
			was, a, b, is := before[field], first[field], second[field], merged[field]
			if (is != a && is != b) || (is == was && a != b) {
				return fmt.Errorf("%s was %s, became %s and %s, and is now %s", field, was, a, b, is)
			}
		}
	}
	return nil
}

// run makes trials during one split, each with an object of its own. The parameter n numbers the first object.
func (s subject) run(f *fleet, a, b side, trials []trial, n int) {
	synced := func() {
		f.Wait("equal stores", time.Minute, func() bool { return bytes.Equal(a.store.Digest(), b.store.Digest()) })
	}
	instances, objects, gateway := make([]instance, len(trials)), make([]string, len(trials)), meshID(a.Gateway).String()
	for i := range trials {
		instances[i] = instance{fmt.Sprint("x", n+i), n + i, gateway}
		objects[i] = s.setUp(a, instances[i])
	}
	synced()
	before := a.objects()
	f.Net.Cut(f.sides(a.Gateway))
	for i, x := range trials {
		a.must(x.first, instances[i])
		if x.repeats {
			b.must(x.first, instances[i])
			_ = b.try(x.second, instances[i]) // the first edit may be a reason to refuse it
		} else {
			b.must(x.second, instances[i])
		}
	}
	first, second := a.objects(), b.objects()
	f.heal()
	synced()
	merged := b.objects()
	for i, x := range trials {
		if err := x.check(before[objects[i]], first[objects[i]], second[objects[i]], merged[objects[i]]); err != nil {
			f.t.Errorf("%v\nand %v (repeats: %v):\n%v", x.first, x.second, x.repeats, err)
		}
	}
}

// Concurrent changes of different fields or elements all survive a merge. A restriction survives any concurrent change.
func TestConcurrentOperationsMerge(t *testing.T) {
	t.Parallel()
	for _, s := range subjects() {
		withFleet(t, s.name, 2, 0, func(f *fleet) {
			a, b := sideOf(f.t, f.gateways[0], "a"), sideOf(f.t, f.gateways[1], "b")
			var trials []trial
			for i, x := range s.trials() { // a short run has all trials in which a restriction may be lifted, and a sample of the others
				if testenv.Long() || i%(len(s.edits)+2) == 1 || (x.repeats && x.second.lifts) {
					trials = append(trials, x)
				}
			}
			n := 0
			for some := range slices.Chunk(trials, s.most) {
				s.run(f, a, b, some, n)
				n += len(some)
			}
		})
	}
}

// Only `device approve` ends the wait for approval, and no file lifts a restriction unless it says so.
func TestOtherOperationsLiftNoRestriction(t *testing.T) {
	t.Parallel()
	withFleet(t, "enrolled devices", 1, 0, func(f *fleet) {
		t, ctx := f.t, f.t.Context()
		a := sideOf(t, f.gateways[0], "a")
		key := succeeds(a.CreateEnrolKey(ctx, api.NewEnrolKey{Name: "fleet", Uses: 100, Approve: true}))
		id, _ := cluster.ParseGrantID(key.ID)
		enrol := func(i instance) {
			public := succeeds(cluster.ParseKey(newPublicKey()))
			succeeds(a.store.EnrolDevice(ctx, id, cluster.Applicant{Key: public, Client: cluster.Client{Hostname: i.name}}))
		}
		everything := func(change string) {
			a.must(changes(api.SetDetails.Operation, "", `{"devices":["*"],`+change+`}`), instance{})
		}
		a.must(changes(api.AddDevice.Operation, "", `{"name":"manual","public_key":"$key"}`), instance{})
		for n, e := range deviceSubject().edits {
			if i := (instance{name: fmt.Sprint("x", n), n: n}); !strings.Contains(e.body, `"approve"`) {
				enrol(i)
				_ = a.try(e, i)
			}
		}
		everything(`"enabled":false`)
		everything(`"enabled":true`)
		want := func(state string, ok func(*cluster.DeviceRecord) bool) {
			for _, d := range a.store.Devices() {
				if !ok(d) {
					t.Errorf("%s: %+v", state, d.Device)
				}
			}
		}
		want("enabled", func(d *cluster.DeviceRecord) bool {
			return d.Enabled == (d.Name == "manual") && d.Enrolment.Pending != d.Enabled
		})
		everything(`"enabled":false`)
		everything(`"approve":true`)
		want("disabled and approved", func(d *cluster.DeviceRecord) bool { return !d.Enabled && !d.Enrolment.Pending })
		everything(`"enabled":true`)
		want("approved and enabled", func(d *cluster.DeviceRecord) bool { return d.Enabled })

		file := succeeds(a.Config(ctx, false))
		everything(`"enabled":false`)
		succeeds(a.ApplyConfig(ctx, api.ConfigApply{Config: file}))
		want("an earlier export is applied", func(d *cluster.DeviceRecord) bool { return !d.Enabled })
	})
}
