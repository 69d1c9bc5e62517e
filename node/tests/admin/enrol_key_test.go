package admin

import (
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/agent/control"
	"gatemesh/vpn/vpntest"
)

// wantEnrolment checks the state of a new device, and then the state of the only enrol key.
func wantEnrolment(t *testing.T, g *nodetest.Gateway, key control.EnrolKey, deviceState control.DeviceState, state string) {
	t.Helper()
	got := g.AnswerDevice(t.Context(), "192.0.2.1:1", nodetest.EnrolRequest(key)).State
	if keys := nodetest.Must(g.ListEnrolKeys(t.Context())); got != deviceState || keys[0].State != state {
		t.Errorf("the device is %q and the key %s, want %q and %s", got, keys[0].State, deviceState, state)
	}
}

func TestEnrolKeyGivesNoRights(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "tags and other devices", 1, 0, func(f *nodetest.Fleet) {
		t, g := f.T, f.Last()
		operator := api.WithCaller(t.Context(), api.Caller{Name: "olga", Role: api.RoleOperator})
		key := nodetest.NewEnrolKey(operator, g, api.NewEnrolKey{Uses: 9, Tags: []string{"admins"}})
		first := nodetest.EnrolRequest(key)
		g.AnswerDevice(t.Context(), "", first)
		impostor := nodetest.EnrolRequest(key) // knows the enrol key and the first device's public key
		impostor.PublicKey, impostor.Proof = first.PublicKey, control.Proof(first.PublicKey, impostor.Enrol.PresharedKey)
		for _, enrol := range []*control.EnrolRequest{impostor.Enrol, nil} {
			impostor.Enrol = enrol
			if answer := g.AnswerDevice(t.Context(), "", impostor); answer.State.Exists() || answer.Name != "" {
				t.Errorf("an impostor is told %+v", answer)
			}
		}
		if first.Enrol = nil; g.AnswerDevice(t.Context(), "", first).State != control.DeviceActive {
			t.Error("the first device has lost its preshared key")
		}
		f.ChangeRules(g, api.RuleChange{Add: []api.NewRule{{From: "tag:admins", To: "devices"}}})
		wantEnrolment(t, g, key, control.DeviceRefused, api.TokenOpen)
		if _, err := g.CreateEnrolKey(operator, api.NewEnrolKey{Tags: []string{"admins"}}); !nodetest.Refused(err, "may not assign") {
			t.Errorf("a key with a tag that a rule names: %v", err)
		}
		if spent := nodetest.Must(g.ListEnrolKeys(t.Context()))[0].Spent; spent != 1 {
			t.Errorf("%d uses are spent", spent)
		}
	})
}

func TestEnrolKeyEndsWithItsMaker(t *testing.T) {
	t.Parallel()
	nodetest.WithAnna(t, func(t *testing.T, _ *nodetest.World, a, b *nodetest.Gateway, l api.NewLogin) {
		key := nodetest.NewEnrolKey(api.WithCaller(t.Context(), l.Caller), a, api.NewEnrolKey{Uses: 9})
		wantEnrolment(t, b, key, control.DeviceActive, api.TokenOpen)
		if keys := nodetest.Must(b.ListUsers(t.Context()))[0].EnrolKeys; len(keys) != 1 {
			t.Errorf("the user's enrol keys: %v", keys)
		}
		for _, c := range []struct {
			role, state string
			deviceState control.DeviceState
		}{{api.RoleViewer, api.TokenSuspended, control.KeyEnded}, {api.RoleOperator, api.TokenOpen, control.DeviceActive}} {
			nodetest.Must(b.ChangeUser(t.Context(), "anna", api.UserChange{Role: new(c.role)}))
			wantEnrolment(t, b, key, c.deviceState, c.state)
		}
		nodetest.NoError(t, a.RemoveUser(t.Context(), "anna"))
		time.Sleep(time.Second)
		wantEnrolment(t, b, key, control.KeyEnded, api.TokenSuspended)
	})
}

func TestEnrolKeyEndsWithAnEviction(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 32)
		a, b, stolen := nodetest.Three(t, w)
		key := nodetest.NewEnrolKey(t.Context(), a, api.NewEnrolKey{Uses: 9})
		stolen.Kill()
		nodetest.Must(a.EvictGateway(t.Context(), stolen.Name, api.EvictOptions{}))
		time.Sleep(time.Second)
		wantEnrolment(t, b, key, control.KeyEnded, api.TokenSuspended)
		if next := nodetest.NewEnrolKey(t.Context(), b, api.NewEnrolKey{}); next.Pin == key.Pin || len(next.Addresses) != 2 {
			t.Errorf("a new key has the old pin, or the addresses %v", next.Addresses)
		}
	})
}

func TestEnrolKeyNeedsAnAddress(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "the port is off", 1, 0, func(f *nodetest.Fleet) {
		ctx, g := f.T.Context(), f.Last()
		for text, addresses := range map[string][]string{"no gateway has": nil, "not HOST:PORT": {"lb"}, "at most": strings.Fields(strings.Repeat("lb:1 ", 13))} {
			if _, err := g.CreateEnrolKey(ctx, api.NewEnrolKey{Addresses: addresses}); !nodetest.Refused(err, text) {
				f.T.Errorf("%v: %v", addresses, err)
			}
		}
		if keys := nodetest.Must(g.ListEnrolKeys(ctx)); len(keys) > 0 {
			f.T.Errorf("refused requests have left %v", keys)
		}
	}, func(c *node.Config) { c.TCP = node.TCPOff })
}

func TestEachSideOfASplitSpendsUses(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "and names are settled afterwards", 2, 0, func(f *nodetest.Fleet) {
		t, a, b := f.T, f.Gateways[0], f.Last()
		key := nodetest.NewEnrolKey(t.Context(), a, api.NewEnrolKey{})
		f.Net.Cut(nodetest.Addrs(a.Addr), nodetest.Addrs(b.Addr))
		for _, g := range f.Gateways {
			wantEnrolment(t, g, key, control.DeviceActive, api.TokenUsed)
			wantEnrolment(t, g, key, control.KeyUsedUp, api.TokenUsed)
		}
		f.Net.Heal(nodetest.Addrs(a.Addr), nodetest.Addrs(b.Addr))
		f.Wait("both uses and two names", time.Minute, func() bool {
			devices := nodetest.Must(a.ListDevices(t.Context()))
			return nodetest.Must(a.ListEnrolKeys(t.Context()))[0].Spent == 2 && len(devices) == 2 && devices[0].Name != devices[1].Name
		})
	})
}

// A device repeats its request at another gateway, which has not heard of the first yet, as under heavy load.
func TestRepeatedEnrolmentSpendsOneUse(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "at two gateways", 2, 0, func(f *nodetest.Fleet) {
		t, a, b := f.T, f.Gateways[0], f.Last()
		request := nodetest.EnrolRequest(nodetest.NewEnrolKey(t.Context(), a, api.NewEnrolKey{Uses: 2}))
		f.Net.Cut(nodetest.Addrs(a.Addr), nodetest.Addrs(b.Addr))
		for _, g := range f.Gateways {
			g.AnswerDevice(t.Context(), "", request)
		}
		f.Net.Heal(nodetest.Addrs(a.Addr), nodetest.Addrs(b.Addr))
		time.Sleep(20 * time.Second)
		nodetest.Must(a.ChangeDevice(t.Context(), nodetest.Report.Hostname, api.DeviceChange{Enabled: new(false)})) // no second refund
		time.Sleep(3 * time.Second)
		for _, g := range f.Gateways {
			if key := nodetest.Must(g.ListEnrolKeys(t.Context()))[0]; key.Spent != 1 || key.State != api.TokenOpen {
				t.Errorf("at %s: %+v", g.Name, key)
			}
		}
	})
}

// A gateway that has not heard of a device, as in a split, cannot refuse its public key as taken.
func TestEnrolmentNeedsThePrivateKey(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "the public key of another device", 1, 0, func(f *nodetest.Fleet) {
		t, g := f.T, f.Last()
		r := nodetest.EnrolRequest(nodetest.NewEnrolKey(t.Context(), g, api.NewEnrolKey{}))
		_, r.PublicKey = vpntest.NewKey()
		r.Proof = control.Proof(r.PublicKey, r.Enrol.PresharedKey)
		if state := g.AnswerDevice(t.Context(), "", r).State; state != control.DeviceRefused || len(nodetest.Must(g.ListDevices(t.Context()))) > 0 {
			t.Errorf("the device is %q", state)
		}
	})
}

func TestReadOnlyGatewayAnswersNoDevice(t *testing.T) {
	t.Parallel()
	var free atomic.Uint64
	nodetest.WithFleet(t, "a full disk", 1, 0, func(f *nodetest.Fleet) {
		t, g := f.T, f.Last()
		key := nodetest.NewEnrolKey(t.Context(), g, api.NewEnrolKey{Uses: 9})
		known := nodetest.EnrolRequest(key)
		g.AnswerDevice(t.Context(), "", known)
		free.Store(40 << 20) // too little to write, enough to close
		time.Sleep(3 * time.Second)
		wantEnrolment(t, g, key, control.GatewayUnavailable, api.TokenOpen)
		if state := g.AnswerDevice(t.Context(), "", known).State; state != control.GatewayUnavailable {
			t.Errorf("a known device is %q", state)
		}
	}, func(c *node.Config) {
		free.Store(200 << 20)
		c.Disk = func(string) (uint64, uint64, error) { return free.Load(), 200 << 20, nil }
	})
}

func TestOperatorApprovesNoPrivilegedDevice(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "by its tags", 1, 0, func(f *nodetest.Fleet) {
		t, g := f.T, f.Last()
		operator := api.WithCaller(t.Context(), api.Caller{Name: "olga", Role: api.RoleOperator})
		g.AnswerDevice(t.Context(), "", nodetest.EnrolRequest(nodetest.NewEnrolKey(t.Context(), g, api.NewEnrolKey{Tags: []string{"admins"}}))) // a rule needs one
		f.ChangeRules(g, api.RuleChange{Add: []api.NewRule{{From: "tag:admins", To: "devices"}}})
		for tag, allowed := range map[string]bool{"kiosk": true, "admins": false} {
			key := nodetest.NewEnrolKey(t.Context(), g, api.NewEnrolKey{Approve: true, Tags: []string{tag}})
			name := g.AnswerDevice(t.Context(), "", nodetest.EnrolRequest(key)).Name
			if _, err := g.SetDetails(operator, api.DetailChange{Devices: []string{name}, Approve: true}); (allowed && err != nil) ||
				(!allowed && !nodetest.Refused(err, "may not assign")) {
				t.Errorf("with the tag %s: %v", tag, err)
			}
		}
	})
}

func TestEnrolKeyHasItsMakersPresentRole(t *testing.T) {
	t.Parallel()
	nodetest.WithAnna(t, func(t *testing.T, _ *nodetest.World, a, _ *nodetest.Gateway, l api.NewLogin) {
		nodetest.Must(a.ChangeUser(t.Context(), "anna", api.UserChange{Role: new(api.RoleAdmin)}))
		l.Caller.Role = api.RoleAdmin
		key := nodetest.NewEnrolKey(api.WithCaller(t.Context(), l.Caller), a, api.NewEnrolKey{Uses: 9, Tags: []string{"admins"}})
		wantEnrolment(t, a, key, control.DeviceActive, api.TokenOpen)
		nodetest.Must(a.ChangeRules(t.Context(), api.RuleChange{Add: []api.NewRule{{From: "tag:admins", To: "devices"}}}))
		wantEnrolment(t, a, key, control.DeviceActive, api.TokenOpen)
		nodetest.Must(a.ChangeUser(t.Context(), "anna", api.UserChange{Role: new(api.RoleOperator)}))
		wantEnrolment(t, a, key, control.DeviceRefused, api.TokenOpen)
	})
}
