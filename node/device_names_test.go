package node_test

import (
	"testing"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/agent/control"
)

// enrolAs enrols a device that reports a host name, and returns the device.
func enrolAs(t *testing.T, g *nodetest.Gateway, key control.EnrolKey, host string) api.Device {
	r := enrolRequest(key)
	r.Enrol.Report.Hostname = host
	return succeeds(g.ShowDevice(t.Context(), g.AnswerDevice(t.Context(), "", r).Name))
}

func confirmName(t *testing.T, g *nodetest.Gateway, name string) {
	succeeds(g.SetDetails(t.Context(), api.DetailChange{Devices: []string{name}, Name: &name}))
}

func TestChosenNamesInDNS(t *testing.T) {
	t.Parallel()
	withFleet(t, "shared and own domain", 1, 1, func(f *fleet) {
		t, ctx, g := f.t, f.t.Context(), f.last()
		want := func(name, want string) {
			t.Helper()
			time.Sleep(100 * time.Millisecond)
			if got := lookUpInside(f.devices[0], name); got != want {
				t.Errorf("%s: %s, want %s", name, got, want)
			}
		}
		const company = "10.99.0.5" // the resolver answers with its own address
		changeSettings(t, g, map[string]string{"dns": "on", "dns-domain": "corp.example", "dns-resolvers": "corp.example=" + company})
		key, operator := enrolKeyOf(ctx, g, api.NewEnrolKey{Uses: 9}), api.WithCaller(ctx, api.Caller{Role: api.RoleOperator})
		intranet, early := enrolAs(t, g, key, "intranet"), enrolAs(t, g, key, "help-desk")
		enrolAs(t, g, key, "wpad")
		desk := succeeds(g.AddDevice(operator, api.NewDevice{Name: "help.desk", PublicKey: newPublicKey()})).Device
		succeeds(g.RekeyDevice(ctx, "wpad", api.NewKey{PublicKey: newPublicKey()})) // confirms no name
		noError(t, g.RemoveDevice(ctx, "intranet"))
		succeeds(g.RestoreDevice(ctx, "intranet"))
		for _, name := range []string{"intranet", "wpad", "help-desk"} {
			want(name+".corp.example", company)
		}
		confirmName(t, g, "intranet")
		want("intranet.corp.example", intranet.Addresses[0])
		succeeds(g.RekeyDevice(operator, "intranet", api.NewKey{PublicKey: newPublicKey()}))
		want("intranet.corp.example", company)

		changeSettings(t, g, map[string]string{"dns-domain": "vpn.example"})
		want("wpad.vpn.example", "NXDOMAIN")
		want("help-desk.vpn.example", desk.Addresses[0])
		noError(t, g.RemoveDevice(ctx, desk.Name))
		want("help-desk.vpn.example", early.Addresses[0])
		pending := enrolAs(t, g, enrolKeyOf(ctx, g, api.NewEnrolKey{Approve: true}), "pending")
		want("pending.vpn.example", "NXDOMAIN")
		succeeds(g.SetDetails(ctx, api.DetailChange{Devices: []string{"pending"}, Approve: true}))
		want("pending.vpn.example", pending.Addresses[0])
	}, answersQueries)
}

// A device gets the RuleID of a removed device if both have the same ID and creation time. An import or an old backup brings such a
// device back. On the fake clock, adding the key again is enough.
func TestOperatorCannotInheritRules(t *testing.T) {
	t.Parallel()
	withFleet(t, "of a removed device", 1, 0, func(f *fleet) {
		t, ctx, g := f.t, f.t.Context(), f.last()
		asOperator := api.WithCaller(ctx, api.Caller{Role: api.RoleOperator})
		printer := api.NewDevice{Name: "printer", PublicKey: newPublicKey()}
		succeeds(g.AddDevice(ctx, printer))
		f.changeRules(g, api.RuleChange{Add: []api.NewRule{{From: "printer", To: "10.99.0.5"}}})
		f.ok(g.RemoveDevice(ctx, "printer"))
		if _, err := g.AddDevice(asOperator, printer); !refused(err, "a rule refers to the device") {
			t.Fatalf("the operator adds the device again: %v", err)
		}
		succeeds(g.AddDevice(ctx, printer))
		if _, err := g.RekeyDevice(asOperator, "printer", api.NewKey{PublicKey: newPublicKey()}); !refused(err, "a rule refers to the device") {
			t.Errorf("the operator replaces the key of the device that has come back: %v", err)
		}
		f.ok(g.RemoveDevice(ctx, "printer"))
		time.Sleep(time.Millisecond)
		succeeds(g.AddDevice(asOperator, printer)) // another device, as far as rules are concerned
	})
}

func TestFreedNameGetsNoRule(t *testing.T) {
	t.Parallel()
	for _, taker := range []string{"device", "operator"} {
		withFleet(t, taker, 1, 0, func(f *fleet) {
			t, ctx, g := f.t, f.t.Context(), f.last()
			rule := []api.NewRule{{From: "printer", To: "10.99.0.5"}}
			apply := func(c api.Config) error { return errorOf(g.ApplyConfig(ctx, api.ConfigApply{Merge: true, Config: c})) }
			withRule := api.Config{Rules: &api.ConfigRules{Rules: rule}}
			succeeds(g.AddDevice(ctx, api.NewDevice{Name: "printer", PublicKey: newPublicKey()}))
			f.ok(apply(withRule))
			f.ok(g.RemoveDevice(ctx, "printer"))
			if taker == "device" {
				enrolAs(t, g, enrolKeyOf(ctx, g, api.NewEnrolKey{}), "printer")
				if _, err := g.ChangeRules(ctx, api.RuleChange{Add: rule}); !refused(err, "chosen by the device itself") {
					t.Errorf("a new rule: %v", err)
				}
			} else {
				succeeds(g.AddDevice(ctx, api.NewDevice{Name: "plain", PublicKey: newPublicKey()}))
				succeeds(g.ChangeDevice(api.WithCaller(ctx, api.Caller{Role: api.RoleOperator}), "plain", api.DeviceChange{Name: new("printer")}))
			}
			withTag := api.Config{Devices: []api.ConfigDevice{{Name: "printer", Details: api.Details{Tags: []string{"admins"}}}}}
			for what, c := range map[string]api.Config{"rule": withRule, "tag": withTag} {
				if err := apply(c); !refused(err, "not by an administrator") {
					t.Errorf("a file with a %s: %v", what, err)
				}
			}
			succeeds(g.TestRules(ctx, api.RuleTest{From: "printer", To: "10.99.0.5:80"}))
			withKey := api.Config{Rules: withRule.Rules, Devices: []api.ConfigDevice{{Name: "printer", Key: succeeds(g.ShowDevice(ctx, "printer")).ID}}}
			succeeds(g.ApplyConfig(ctx, api.ConfigApply{Merge: true, DryRun: true, Config: withKey}))
			if taker == "device" {
				confirmName(t, g, "printer")
			} else {
				f.changeRules(g, api.RuleChange{Add: rule})
			}
			f.ok(apply(withRule))
			f.ok(apply(withTag))
		})
	}
}

func TestKeywordsAreNoNames(t *testing.T) {
	t.Parallel()
	withFleet(t, "however the device is added", 1, 0, func(f *fleet) {
		t, ctx, g := f.t, api.WithCaller(f.t.Context(), api.Caller{Origin: "https://a"}), f.last()
		key := enrolKeyOf(ctx, g, api.NewEnrolKey{Uses: 9})
		succeeds(g.AddDevice(ctx, api.NewDevice{Name: "plain", PublicKey: newPublicKey()}))
		for _, name := range []string{"any", "devices", "gateways", "internet", "10.99.0.5"} {
			config := api.Config{Devices: []api.ConfigDevice{{Name: name, Key: newPublicKey()}}}
			for what, err := range map[string]error{
				"add":    errorOf(g.AddDevice(ctx, api.NewDevice{Name: name, PublicKey: newPublicKey()})),
				"rename": errorOf(g.ChangeDevice(ctx, "plain", api.DeviceChange{Name: &name})),
				"batch":  errorOf(g.PlanDevices(ctx, api.DeviceBatch{Devices: []api.BatchDevice{{Name: name, PublicKey: newPublicKey()}}})),
				"file":   errorOf(g.ApplyConfig(ctx, api.ConfigApply{Merge: true, Config: config})),
				"invite": errorOf(g.CreateInvitation(ctx, api.NewInvitation{Device: name})),
			} {
				if !refused(err, "another meaning in rules") {
					t.Errorf("%s %s: %v", what, name, err)
				}
			}
			if d := enrolAs(t, g, key, name); d.Name == name {
				t.Errorf("a device has enrolled as %s", name)
			}
		}
	})
}
