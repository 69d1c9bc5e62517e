package node_test

import (
	"context"
	"errors"
	"net/netip"
	"strings"
	"testing"

	"gatemesh/node/api"
)

// An operator may not write rules, and so may not get a device that rules give more than others.
func TestOperatorGainsNoRights(t *testing.T) {
	t.Parallel()
	withFleet(t, "tags, addresses and keys", 1, 0, func(f *fleet) {
		g, admin := f.gateways[0], f.t.Context()
		operator := api.WithCaller(admin, api.Caller{Name: "olga", Role: api.RoleOperator, Origin: "https://a"})
		tags := func(list string) api.Details { return api.Details{Tags: strings.Split(list, ",")} }
		add := func(ctx context.Context, d api.NewDevice) (api.Enrolment, error) {
			d.PublicKey = newPublicKey()
			return g.AddDevice(ctx, d)
		}
		var printer api.Enrolment
		for _, d := range []api.NewDevice{
			{Name: "plain"},
			{Name: "named"},
			{Name: "boss", Details: tags("admins")},
			{Name: "kiosk", Details: tags("kiosk")},
			{Name: "office", Networks: branchNetworks(netip.MustParsePrefix("10.20.0.0/16"))},
			{Name: "printer"},
		} {
			var err error
			printer, err = add(admin, d)
			f.ok(err)
		}
		f.changeRules(g, api.RuleChange{Add: []api.NewRule{
			{From: "tag:admins", To: "devices"},
			{From: "tag:kiosk", To: "devices"},
			{From: "named", To: "devices"},
			{From: printer.Device.Addresses[0], To: "devices"},
			{From: "100.64.9.9", To: "devices"},
			{From: "100.64.0.0/10", To: "gateways"},
		}})
		_, err := g.ChangeSettings(admin, map[string]string{"tag-roles": "kiosk=admin+operator,future=admin"})
		f.ok(err)

		addTagged := func(name, list string) error {
			_, err := add(operator, api.NewDevice{Name: name, Details: tags(list)})
			return err
		}
		batch := func(details api.Details, addresses ...string) error {
			b := api.DeviceBatch{Details: details, Devices: []api.BatchDevice{{Name: "many", PublicKey: newPublicKey(), Addresses: addresses}}}
			plan, err := g.PlanDevices(admin, b)
			f.ok(err)
			plan.Batch.Devices[0].Addresses = append(addresses, plan.Batch.Devices[0].Addresses[len(addresses):]...)
			return g.AddDevices(operator, plan.Batch)
		}
		change := func(name, list string) error {
			_, err := g.ChangeDevice(operator, name, api.DeviceChange{Name: new(name + "2"), Details: tags(list)})
			return err
		}
		invite := func(list string) error {
			_, err := g.CreateInvitation(operator, api.NewInvitation{Device: "guest", Details: tags(list)})
			return err
		}
		rekey := func(name string) error {
			_, err := g.RekeyDevice(operator, name, api.NewKey{PublicKey: newPublicKey()})
			return err
		}
		for what, err := range map[string]error{
			"add with a tag of a rule":  addTagged("mine", "other,admins"),
			"add with a reserved tag":   addTagged("mine", "future"),
			"add many with the tag":     batch(tags("admins")),
			"add with a rule's address": batch(api.Details{}, "100.64.9.9"),
			"set the tag":               change("plain", "admins"),
			"add the tag to many":       errorOf(g.SetDetails(operator, api.DetailChange{Devices: []string{"plain"}, Tag: []string{"admins"}})),
			"set the tag for a moment": errorOf(g.SetDetails(operator,
				api.DetailChange{Devices: []string{"plain"}, Details: tags("admins"), Untag: []string{"admins"}})),
			"invite with the tag":       invite("admins"),
			"rekey a tagged device":     rekey("boss"),
			"rekey a named device":      rekey("named"),
			"rekey by a rule's address": rekey("printer"),
			"rekey a branch":            rekey("office"),
		} {
			if e, ok := errors.AsType[*api.Error](err); !ok || e.Code != api.Forbidden || e.Hint == "" {
				f.t.Errorf("%s: %v", what, err)
			}
		}
		if all, err := g.ListDevices(admin); err != nil || len(all) != 6 {
			f.t.Errorf("after the refusals: %+v, %v", all, err)
		}
		f.ok(errors.Join(addTagged("mine", "kiosk,other"), batch(tags("kiosk")), invite("kiosk"), rekey("plain"), rekey("kiosk"),
			change("plain", "kiosk"), change("boss", "admins,other"), change("boss2", "")))
	})
	withFleet(t, "earlier prefixes of the pool", 1, 0, func(f *fleet) {
		g, admin := f.gateways[0], f.t.Context()
		operator := api.WithCaller(admin, api.Caller{Name: "olga", Role: api.RoleOperator, Origin: "https://a"})
		rekeyNew := func(name, pool string) func() error {
			succeeds(g.ChangeSettings(admin, map[string]string{"pool": pool}))
			succeeds(g.AddDevice(admin, api.NewDevice{Name: name, PublicKey: newPublicKey()}))
			return func() error {
				_, err := g.RekeyDevice(operator, name, api.NewKey{PublicKey: newPublicKey()})
				return err
			}
		}
		rekeyNew("first", "10.78.0.0/16")
		earlier, current := rekeyNew("earlier", "10.77.0.0/24"), rekeyNew("current", "10.78.5.0/24")
		f.changeRules(g, api.RuleChange{Add: []api.NewRule{{From: "10.77.0.0/24", To: "devices"}, {From: "10.78.5.0/24", To: "gateways"}}})
		if e, ok := errors.AsType[*api.Error](earlier()); !ok || e.Code != api.Forbidden {
			f.t.Errorf("a rule names all of the device's earlier prefix: %v", e)
		}
		if err := current(); err != nil {
			f.t.Errorf("an address that any new device may get: %v", err)
		}
	})
}

// An invitation gives no tag that its maker may no longer assign.
func TestInvitationOutlastsNoRight(t *testing.T) {
	t.Parallel()
	withFleet(t, "the tag is reserved afterwards", 1, 0, func(f *fleet) {
		g, ctx := f.gateways[0], f.t.Context()
		links := map[string]api.Link{}
		for _, role := range []string{api.RoleOperator, api.RoleAdmin} {
			maker := api.WithCaller(ctx, api.Caller{Name: role, Role: role, Origin: "https://a"})
			links[role] = succeeds(g.CreateInvitation(maker, api.NewInvitation{Device: role, Details: api.Details{Tags: []string{"admins"}}}))
		}
		succeeds(g.ChangeSettings(ctx, map[string]string{"tag-roles": "admins=admin"}))
		for role, link := range links {
			login := succeeds(g.LoginWithCode(ctx, api.LinkCode{Code: strings.TrimPrefix(link.URL, "https://a/#/invite/")}))
			_, err := g.AddOwnDevice(api.WithCaller(ctx, login.Caller), api.NewOwnDevice{PublicKey: newPublicKey()})
			if (err == nil) != (role == api.RoleAdmin) {
				f.t.Errorf("invited by the role %s: %v", role, err)
			}
		}
	})
}

// An operator cannot undo an administrator's revocation of a device that rules give more than others.
func TestOperatorRevivesNoPrivilegedDevice(t *testing.T) {
	t.Parallel()
	withFleet(t, "restore, enable, expiry and owner", 1, 0, func(f *fleet) {
		g, admin := f.gateways[0], f.t.Context()
		operator := api.WithCaller(admin, api.Caller{Name: "olga", Role: api.RoleOperator, Origin: "https://a"})
		details := func(name, value string) api.Details { return succeeds(api.DetailsOf(map[string]string{name: value})) }
		var printer api.Enrolment
		devices := []api.NewDevice{
			{Name: "plain"},
			{Name: "named"},
			{Name: "boss", Details: details("tags", "admins")},
			{Name: "office", Networks: branchNetworks(netip.MustParsePrefix("10.20.0.0/16"))},
			{Name: "printer"},
		}
		for _, d := range devices {
			d.PublicKey = newPublicKey()
			printer = succeeds(g.AddDevice(admin, d))
		}
		f.changeRules(g, api.RuleChange{Add: []api.NewRule{
			{From: "tag:admins", To: "devices"}, {From: "named", To: "devices"}, {From: printer.Device.Addresses[0], To: "devices"},
		}})
		for _, d := range devices {
			check := func(what string, err error) {
				e, _ := errors.AsType[*api.Error](err)
				if (d.Name == "plain" && err != nil) || (d.Name != "plain" && (e == nil || e.Code != api.Forbidden)) {
					f.t.Errorf("%s %s: %v", what, d.Name, err)
				}
			}
			change := func(c api.DeviceChange) error {
				_, err := g.ChangeDevice(operator, d.Name, c)
				return err
			}
			restrictions := api.Details{Expires: new("2040-01-01T00:00:00Z"), Owner: new(strings.Repeat("a", 32) + " anna")}
			succeeds(g.ChangeDevice(admin, d.Name, api.DeviceChange{Details: restrictions}))
			f.ok(change(api.DeviceChange{Enabled: new(true), Details: restrictions})) // changes nothing
			f.ok(change(api.DeviceChange{Enabled: new(false), Details: details("expires", "2039-01-01T00:00:00Z")}))
			check("enable", change(api.DeviceChange{Enabled: new(true)}))
			check("extend", change(api.DeviceChange{Details: details("expires", "2041-01-01T00:00:00Z")}))
			check("clear the expiry of", errorOf(g.SetDetails(operator, api.DetailChange{Devices: []string{d.Name}, Details: details("expires", "")})))
			check("detach", change(api.DeviceChange{Details: details("owner", "")}))
			f.ok(g.RemoveDevice(admin, d.Name))
			_, err := g.RestoreDevice(operator, d.Name)
			if check("restore", err); err != nil {
				succeeds(g.RestoreDevice(admin, d.Name))
			}
		}

		key := succeeds(g.ShowDevice(admin, "named")).ID
		f.ok(g.RemoveDevice(admin, "named"))
		succeeds(g.AddDevice(operator, api.NewDevice{Name: "named", PublicKey: key}))
		if _, err := g.RekeyDevice(operator, "named", api.NewKey{PublicKey: newPublicKey()}); err != nil {
			f.t.Errorf("a rule names the device that an operator has added with the name and key of a removed one: %v", err)
		}
	})
}
