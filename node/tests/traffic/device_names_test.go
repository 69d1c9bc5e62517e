package traffic

import (
	"testing"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/agent/control"
)

// enrolAs enrols a device that reports a host name, and returns the device.
func enrolAs(t *testing.T, g *nodetest.Gateway, key control.EnrolKey, host string) api.Device {
	r := nodetest.EnrolRequest(key)
	r.Enrol.Report.Hostname = host
	return nodetest.Must(g.ShowDevice(t.Context(), g.AnswerDevice(t.Context(), "", r).Name))
}

func confirmName(t *testing.T, g *nodetest.Gateway, name string) {
	nodetest.Must(g.SetDetails(t.Context(), api.DetailChange{Devices: []string{name}, Name: &name}))
}

func TestChosenNamesInDNS(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "shared and own domain", 1, 1, func(f *nodetest.Fleet) {
		t, ctx, g := f.T, f.T.Context(), f.Last()
		want := func(name, want string) {
			t.Helper()
			time.Sleep(100 * time.Millisecond)
			if got := lookUpInside(f.Devices[0], name); got != want {
				t.Errorf("%s: %s, want %s", name, got, want)
			}
		}
		const company = "10.99.0.5" // the resolver answers with its own address
		nodetest.ChangeSettings(t, g, map[string]string{"dns": "on", "dns-domain": "corp.example", "dns-resolvers": "corp.example=" + company})
		key, operator := nodetest.NewEnrolKey(ctx, g, api.NewEnrolKey{Uses: 9}), api.WithCaller(ctx, api.Caller{Role: api.RoleOperator})
		intranet, early := enrolAs(t, g, key, "intranet"), enrolAs(t, g, key, "help-desk")
		enrolAs(t, g, key, "wpad")
		desk := nodetest.Must(g.AddDevice(operator, api.NewDevice{Name: "help.desk", PublicKey: nodetest.NewPublicKey()})).Device
		nodetest.Must(g.RekeyDevice(ctx, "wpad", api.NewKey{PublicKey: nodetest.NewPublicKey()})) // confirms no name
		nodetest.NoError(t, g.RemoveDevice(ctx, "intranet"))
		nodetest.Must(g.RestoreDevice(ctx, "intranet"))
		for _, name := range []string{"intranet", "wpad", "help-desk"} {
			want(name+".corp.example", company)
		}
		confirmName(t, g, "intranet")
		want("intranet.corp.example", intranet.Addresses[0])
		nodetest.Must(g.RekeyDevice(operator, "intranet", api.NewKey{PublicKey: nodetest.NewPublicKey()}))
		want("intranet.corp.example", company)

		nodetest.ChangeSettings(t, g, map[string]string{"dns-domain": "vpn.example"})
		want("wpad.vpn.example", "NXDOMAIN")
		want("help-desk.vpn.example", desk.Addresses[0])
		nodetest.NoError(t, g.RemoveDevice(ctx, desk.Name))
		want("help-desk.vpn.example", early.Addresses[0])
		pending := enrolAs(t, g, nodetest.NewEnrolKey(ctx, g, api.NewEnrolKey{Approve: true}), "pending")
		want("pending.vpn.example", "NXDOMAIN")
		nodetest.Must(g.SetDetails(ctx, api.DetailChange{Devices: []string{"pending"}, Approve: true}))
		want("pending.vpn.example", pending.Addresses[0])
	}, answersQueries)
}

// A device gets the RuleID of a removed device if both have the same ID and creation time. An import or an old backup brings such a
// device back. On the fake clock, adding the key again is enough.
func TestOperatorCannotInheritRules(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "of a removed device", 1, 0, func(f *nodetest.Fleet) {
		t, ctx, g := f.T, f.T.Context(), f.Last()
		asOperator := api.WithCaller(ctx, api.Caller{Role: api.RoleOperator})
		printer := api.NewDevice{Name: "printer", PublicKey: nodetest.NewPublicKey()}
		nodetest.Must(g.AddDevice(ctx, printer))
		f.ChangeRules(g, api.RuleChange{Add: []api.NewRule{{From: "printer", To: "10.99.0.5"}}})
		f.OK(g.RemoveDevice(ctx, "printer"))
		if _, err := g.AddDevice(asOperator, printer); !nodetest.Refused(err, "a rule refers to the device") {
			t.Fatalf("the operator adds the device again: %v", err)
		}
		nodetest.Must(g.AddDevice(ctx, printer))
		if _, err := g.RekeyDevice(asOperator, "printer", api.NewKey{PublicKey: nodetest.NewPublicKey()}); !nodetest.Refused(err, "a rule refers to the device") {
			t.Errorf("the operator replaces the key of the device that has come back: %v", err)
		}
		f.OK(g.RemoveDevice(ctx, "printer"))
		time.Sleep(time.Millisecond)
		nodetest.Must(g.AddDevice(asOperator, printer)) // another device, as far as rules are concerned
	})
}

func TestFreedNameGetsNoRule(t *testing.T) {
	t.Parallel()
	for _, taker := range []string{"device", "operator"} {
		nodetest.WithFleet(t, taker, 1, 0, func(f *nodetest.Fleet) {
			t, ctx, g := f.T, f.T.Context(), f.Last()
			rule := []api.NewRule{{From: "printer", To: "10.99.0.5"}}
			apply := func(c api.Config) error {
				return nodetest.ErrorOf(g.ApplyConfig(ctx, api.ConfigApply{Merge: true, Config: c}))
			}
			withRule := api.Config{Rules: &api.ConfigRules{Rules: rule}}
			nodetest.Must(g.AddDevice(ctx, api.NewDevice{Name: "printer", PublicKey: nodetest.NewPublicKey()}))
			f.OK(apply(withRule))
			f.OK(g.RemoveDevice(ctx, "printer"))
			if taker == "device" {
				enrolAs(t, g, nodetest.NewEnrolKey(ctx, g, api.NewEnrolKey{}), "printer")
				if _, err := g.ChangeRules(ctx, api.RuleChange{Add: rule}); !nodetest.Refused(err, "chosen by the device itself") {
					t.Errorf("a new rule: %v", err)
				}
			} else {
				nodetest.Must(g.AddDevice(ctx, api.NewDevice{Name: "plain", PublicKey: nodetest.NewPublicKey()}))
				nodetest.Must(g.ChangeDevice(api.WithCaller(ctx, api.Caller{Role: api.RoleOperator}), "plain", api.DeviceChange{Name: new("printer")}))
			}
			withTag := api.Config{Devices: []api.ConfigDevice{{Name: "printer", Details: api.Details{Tags: []string{"admins"}}}}}
			for what, c := range map[string]api.Config{"rule": withRule, "tag": withTag} {
				if err := apply(c); !nodetest.Refused(err, "not by an administrator") {
					t.Errorf("a file with a %s: %v", what, err)
				}
			}
			nodetest.Must(g.TestRules(ctx, api.RuleTest{From: "printer", To: "10.99.0.5:80"}))
			withKey := api.Config{Rules: withRule.Rules, Devices: []api.ConfigDevice{{Name: "printer", Key: nodetest.Must(g.ShowDevice(ctx, "printer")).ID}}}
			nodetest.Must(g.ApplyConfig(ctx, api.ConfigApply{Merge: true, DryRun: true, Config: withKey}))
			if taker == "device" {
				confirmName(t, g, "printer")
			} else {
				f.ChangeRules(g, api.RuleChange{Add: rule})
			}
			f.OK(apply(withRule))
			f.OK(apply(withTag))
		})
	}
}

func TestKeywordsAreNoNames(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "however the device is added", 1, 0, func(f *nodetest.Fleet) {
		t, ctx, g := f.T, api.WithCaller(f.T.Context(), api.Caller{Origin: "https://a"}), f.Last()
		key := nodetest.NewEnrolKey(ctx, g, api.NewEnrolKey{Uses: 9})
		nodetest.Must(g.AddDevice(ctx, api.NewDevice{Name: "plain", PublicKey: nodetest.NewPublicKey()}))
		for _, name := range []string{"any", "devices", "gateways", "internet", "10.99.0.5"} {
			config := api.Config{Devices: []api.ConfigDevice{{Name: name, Key: nodetest.NewPublicKey()}}}
			for what, err := range map[string]error{
				"add":    nodetest.ErrorOf(g.AddDevice(ctx, api.NewDevice{Name: name, PublicKey: nodetest.NewPublicKey()})),
				"rename": nodetest.ErrorOf(g.ChangeDevice(ctx, "plain", api.DeviceChange{Name: &name})),
				"batch":  nodetest.ErrorOf(g.PlanDevices(ctx, api.DeviceBatch{Devices: []api.BatchDevice{{Name: name, PublicKey: nodetest.NewPublicKey()}}})),
				"file":   nodetest.ErrorOf(g.ApplyConfig(ctx, api.ConfigApply{Merge: true, Config: config})),
				"invite": nodetest.ErrorOf(g.CreateInvitation(ctx, api.NewInvitation{Device: name})),
			} {
				if !nodetest.Refused(err, "another meaning in rules") {
					t.Errorf("%s %s: %v", what, name, err)
				}
			}
			if d := enrolAs(t, g, key, name); d.Name == name {
				t.Errorf("a device has enrolled as %s", name)
			}
		}
	})
}
