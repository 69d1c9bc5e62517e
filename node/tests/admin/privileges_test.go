package admin

import (
	"context"
	"errors"
	"net/netip"
	"strings"
	"testing"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/nodetest"
)

// An operator may not write rules, and so may not get a device that rules give more than others.
func TestOperatorGainsNoRights(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "tags, addresses and keys", 1, 0, func(f *nodetest.Fleet) {
		g, admin := f.Gateways[0], f.T.Context()
		operator := api.WithCaller(admin, api.Caller{Name: "olga", Role: api.RoleOperator, Origin: "https://a"})
		tags := func(list string) api.Details { return api.Details{Tags: strings.Split(list, ",")} }
		add := func(ctx context.Context, d api.NewDevice) (api.Enrolment, error) {
			d.PublicKey = nodetest.NewPublicKey()
			return g.AddDevice(ctx, d)
		}
		var printer api.Enrolment
		for _, d := range []api.NewDevice{
			{Name: "plain"},
			{Name: "named"},
			{Name: "boss", Details: tags("admins")},
			{Name: "kiosk", Details: tags("kiosk")},
			{Name: "office", Networks: nodetest.BranchNetworks(netip.MustParsePrefix("10.20.0.0/16"))},
			{Name: "printer"},
		} {
			var err error
			printer, err = add(admin, d)
			f.OK(err)
		}
		f.ChangeRules(g, api.RuleChange{Add: []api.NewRule{
			{From: "tag:admins", To: "devices"},
			{From: "tag:kiosk", To: "devices"},
			{From: "named", To: "devices"},
			{From: printer.Device.Addresses[0], To: "devices"},
			{From: "100.64.9.9", To: "devices"},
			{From: "100.64.0.0/10", To: "gateways"},
		}})
		_, err := g.ChangeSettings(admin, map[string]string{"tag-roles": "kiosk=admin+operator,future=admin"})
		f.OK(err)

		addTagged := func(name, list string) error {
			_, err := add(operator, api.NewDevice{Name: name, Details: tags(list)})
			return err
		}
		batch := func(details api.Details, addresses ...string) error {
			b := api.DeviceBatch{Details: details, Devices: []api.BatchDevice{{Name: "many", PublicKey: nodetest.NewPublicKey(), Addresses: addresses}}}
			plan, err := g.PlanDevices(admin, b)
			f.OK(err)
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
			_, err := g.RekeyDevice(operator, name, api.NewKey{PublicKey: nodetest.NewPublicKey()})
			return err
		}
		for what, err := range map[string]error{
			"add with a tag of a rule":     addTagged("mine", "other,admins"),
			"add with a reserved tag":      addTagged("mine", "future"),
			"add many with the tag":        batch(tags("admins")),
			"add with a rule's address":    batch(api.Details{}, "100.64.9.9"),
			"set the tag":                  change("plain", "admins"),
			"add the tag to many":          nodetest.ErrorOf(g.SetDetails(operator, api.DetailChange{Devices: []string{"plain"}, Tag: []string{"admins"}})),
			"add a tag to a tagged device": change("boss", "admins,other"),
			"untag a tagged device":        change("boss", ""),
			"invite with the tag":          invite("admins"),
			"rekey a tagged device":        rekey("boss"),
			"rekey a named device":         rekey("named"),
			"rekey by a rule's address":    rekey("printer"),
			"rekey a branch":               rekey("office"),
		} {
			if e, ok := errors.AsType[*api.Error](err); !ok || e.Code != api.Forbidden || e.Hint == "" {
				f.T.Errorf("%s: %v", what, err)
			}
		}
		if all, err := g.ListDevices(admin); err != nil || len(all) != 6 {
			f.T.Errorf("after the refusals: %+v, %v", all, err)
		}
		f.OK(errors.Join(addTagged("mine", "kiosk,other"), batch(tags("kiosk")), invite("kiosk"), rekey("plain"), rekey("kiosk"),
			change("plain", "kiosk")))
		nodetest.Must(g.SetDetails(operator, api.DetailChange{Devices: []string{"plain2"}, Details: tags("admins"), Untag: []string{"admins"}}))
		if tags := nodetest.Must(g.ShowDevice(admin, "plain2")).Tags; len(tags) > 0 {
			f.T.Errorf("a tag that one request sets and removes: %v", tags)
		}
	})
	nodetest.WithFleet(t, "earlier prefixes of the pool", 1, 0, func(f *nodetest.Fleet) {
		g, admin := f.Gateways[0], f.T.Context()
		operator := api.WithCaller(admin, api.Caller{Name: "olga", Role: api.RoleOperator, Origin: "https://a"})
		rekeyNew := func(name, pool string) func() error {
			nodetest.Must(g.ChangeSettings(admin, map[string]string{"pool": pool}))
			nodetest.Must(g.AddDevice(admin, api.NewDevice{Name: name, PublicKey: nodetest.NewPublicKey()}))
			return func() error {
				_, err := g.RekeyDevice(operator, name, api.NewKey{PublicKey: nodetest.NewPublicKey()})
				return err
			}
		}
		rekeyNew("first", "10.78.0.0/16")
		earlier, current := rekeyNew("earlier", "10.77.0.0/24"), rekeyNew("current", "10.78.5.0/24")
		f.ChangeRules(g, api.RuleChange{Add: []api.NewRule{{From: "10.77.0.0/24", To: "devices"}, {From: "10.78.5.0/24", To: "gateways"}}})
		if e, ok := errors.AsType[*api.Error](earlier()); !ok || e.Code != api.Forbidden {
			f.T.Errorf("a rule names all of the device's earlier prefix: %v", e)
		}
		if err := current(); err != nil {
			f.T.Errorf("an address that any new device may get: %v", err)
		}
	})
}

// An invitation gives no tag that its maker may no longer assign.
func TestInvitationOutlastsNoRight(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "the tag is reserved afterwards", 1, 0, func(f *nodetest.Fleet) {
		g, ctx := f.Gateways[0], f.T.Context()
		links := map[string]api.Link{}
		for _, role := range []string{api.RoleOperator, api.RoleAdmin} {
			maker := api.WithCaller(ctx, api.Caller{Name: role, Role: role, Origin: "https://a"})
			links[role] = nodetest.Must(g.CreateInvitation(maker, api.NewInvitation{Device: role, Details: api.Details{Tags: []string{"admins"}}}))
		}
		nodetest.Must(g.ChangeSettings(ctx, map[string]string{"tag-roles": "admins=admin"}))
		for role, link := range links {
			login := nodetest.Must(g.LoginWithCode(ctx, api.LinkCode{Code: strings.TrimPrefix(link.URL, "https://a/#/invite/")}))
			_, err := g.AddOwnDevice(api.WithCaller(ctx, login.Caller), api.NewOwnDevice{PublicKey: nodetest.NewPublicKey()})
			if (err == nil) != (role == api.RoleAdmin) {
				f.T.Errorf("invited by the role %s: %v", role, err)
			}
		}
	})
}

// An operator cannot undo an administrator's revocation of a device that rules give more than others.
func TestOperatorRevivesNoPrivilegedDevice(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "restore, enable, expiry and owner", 1, 0, func(f *nodetest.Fleet) {
		g, admin := f.Gateways[0], f.T.Context()
		operator := api.WithCaller(admin, api.Caller{Name: "olga", Role: api.RoleOperator, Origin: "https://a"})
		details := func(name, value string) api.Details {
			return nodetest.Must(api.DetailsOf(map[string]string{name: value}))
		}
		var printer api.Enrolment
		devices := []api.NewDevice{
			{Name: "plain"},
			{Name: "named"},
			{Name: "boss", Details: details("tags", "admins")},
			{Name: "office", Networks: nodetest.BranchNetworks(netip.MustParsePrefix("10.20.0.0/16"))},
			{Name: "printer"},
		}
		for _, d := range devices {
			d.PublicKey = nodetest.NewPublicKey()
			printer = nodetest.Must(g.AddDevice(admin, d))
		}
		f.ChangeRules(g, api.RuleChange{Add: []api.NewRule{
			{From: "tag:admins", To: "devices"}, {From: "named", To: "devices"}, {From: printer.Device.Addresses[0], To: "devices"},
		}})
		for _, d := range devices {
			check := func(what string, err error) {
				e, _ := errors.AsType[*api.Error](err)
				if (d.Name == "plain" && err != nil) || (d.Name != "plain" && (e == nil || e.Code != api.Forbidden)) {
					f.T.Errorf("%s %s: %v", what, d.Name, err)
				}
			}
			change := func(c api.DeviceChange) error {
				_, err := g.ChangeDevice(operator, d.Name, c)
				return err
			}
			restrictions := api.Details{Expires: new("2040-01-01T00:00:00Z"), Owner: new(strings.Repeat("a", 32) + " anna")}
			nodetest.Must(g.ChangeDevice(admin, d.Name, api.DeviceChange{Details: restrictions}))
			f.OK(change(api.DeviceChange{Enabled: new(true), Details: restrictions})) // changes nothing
			check("disable and change", change(api.DeviceChange{Enabled: new(false), Details: details("expires", "2039-01-01T00:00:00Z")}))
			f.OK(change(api.DeviceChange{Enabled: new(false)}))
			check("enable", change(api.DeviceChange{Enabled: new(true)}))
			check("extend", change(api.DeviceChange{Details: details("expires", "2041-01-01T00:00:00Z")}))
			check("clear the expiry of", nodetest.ErrorOf(g.SetDetails(operator, api.DetailChange{Devices: []string{d.Name}, Details: details("expires", "")})))
			check("detach", change(api.DeviceChange{Details: details("owner", "")}))
			f.OK(g.RemoveDevice(admin, d.Name))
			_, err := g.RestoreDevice(operator, d.Name)
			if check("restore", err); err != nil {
				nodetest.Must(g.RestoreDevice(admin, d.Name))
			}
		}

		key := nodetest.Must(g.ShowDevice(admin, "named")).ID
		f.OK(g.RemoveDevice(admin, "named"))
		time.Sleep(time.Millisecond) // for the same creation time, see TestOperatorCannotInheritRules
		nodetest.Must(g.AddDevice(operator, api.NewDevice{Name: "named", PublicKey: key}))
		if _, err := g.RekeyDevice(operator, "named", api.NewKey{PublicKey: nodetest.NewPublicKey()}); err != nil {
			f.T.Errorf("a rule names the device that an operator has added with the name and key of a removed one: %v", err)
		}
	})
}

// Our client follows the options of its file, so they are a remote control for its resolver and its routes.
func TestOperatorSteersNoPrivilegedDevice(t *testing.T) {
	t.Parallel()
	nodetest.WithAnna(t, func(t *testing.T, _ *nodetest.World, g, _ *nodetest.Gateway, anna api.NewLogin) {
		admin := t.Context()
		operator := api.WithCaller(admin, api.Caller{Name: "olga", Role: api.RoleOperator})
		nodetest.Must(g.AddDevice(admin, api.NewDevice{Name: "plain", PublicKey: nodetest.NewPublicKey()}))
		nodetest.Must(g.AddDevice(admin, api.NewDevice{Name: "boss", PublicKey: nodetest.NewPublicKey(), Details: api.Details{Tags: []string{"admins"}}}))
		nodetest.Must(g.ChangeRules(admin, api.RuleChange{Add: []api.NewRule{{From: "tag:admins", To: "devices"}}}))
		nodetest.AddOwnDevice(t, g, anna, "laptop")
		limit := func(name string, d api.Details) error {
			return nodetest.ErrorOf(g.ChangeDevice(operator, name, api.DeviceChange{Details: d}))
		}
		for _, name := range []string{"plain", "boss", "anna.laptop"} {
			nodetest.NoError(t, limit(name, api.Details{UploadLimit: new("5M")}))
			nodetest.Must(g.SetDetails(operator, api.DetailChange{Devices: []string{name}, Details: api.Details{UploadLimit: new("2M")}}))
			for what, err := range map[string]error{
				"resolver":  nodetest.ErrorOf(g.RenewDeviceFile(operator, name, api.FileOptions{DNS: new("203.0.113.53")})),
				"routes":    nodetest.ErrorOf(g.RenewDeviceFile(operator, name, api.FileOptions{AllowedIPs: []netip.Prefix{netip.MustParsePrefix("203.0.113.0/24")}})),
				"same file": nodetest.ErrorOf(g.RenewDeviceFile(operator, name, api.FileOptions{})),
				"dry run":   nodetest.ErrorOf(g.SetDetails(operator, api.DetailChange{Devices: []string{name}, ResetClock: true, DryRun: true})),
				"call-at":   nodetest.ErrorOf(g.ChangeDevice(operator, name, api.DeviceChange{Details: api.Details{CallAt: new("203.0.113.1:1")}})),
				"clock":     nodetest.ErrorOf(g.ChangeDevice(operator, name, api.DeviceChange{ResetClock: true, Enabled: new(false)})),
				"name":      nodetest.ErrorOf(g.SetDetails(operator, api.DetailChange{Devices: []string{name}, Name: &name})),
				"faster":    limit(name, api.Details{UploadLimit: new("3M")}),
				"unlimited": limit(name, api.Details{UploadLimit: new("none")}),
				"with more": limit(name, api.Details{UploadLimit: new("1M"), CallAt: new("203.0.113.2:1")}),
			} {
				if (name == "plain" && err != nil) || (name != "plain" && !nodetest.Refused(err, "may not change "+name)) {
					t.Errorf("%s of %s: %v", what, name, err)
				}
			}
			nodetest.Must(g.ChangeDevice(operator, name, api.DeviceChange{Enabled: new(false)}))
			nodetest.NoError(t, g.RemoveDevice(operator, name))
		}
	})
}

func TestClusterKeysAreNoDeviceKeys(t *testing.T) {
	t.Parallel()
	nodetest.WithAnna(t, func(t *testing.T, _ *nodetest.World, g, _ *nodetest.Gateway, anna api.NewLogin) {
		ctx := t.Context()
		file := nodetest.Must(g.AddDevice(ctx, api.NewDevice{Name: "first", PublicKey: nodetest.NewPublicKey()}))
		for _, key := range []string{file.PublicKey, file.Backups[0].PublicKey} {
			config := api.Config{Devices: []api.ConfigDevice{{Name: "filed", Key: key}}}
			for what, err := range map[string]error{
				"add":   nodetest.ErrorOf(g.AddDevice(ctx, api.NewDevice{Name: "second", PublicKey: key})),
				"own":   nodetest.ErrorOf(g.AddOwnDevice(api.WithCaller(ctx, anna.Caller), api.NewOwnDevice{Name: "pc", PublicKey: key})),
				"rekey": nodetest.ErrorOf(g.RekeyDevice(ctx, "first", api.NewKey{PublicKey: key})),
				"batch": nodetest.ErrorOf(g.PlanDevices(ctx, api.DeviceBatch{Devices: []api.BatchDevice{{Name: "many", PublicKey: key}}})),
				"file":  nodetest.ErrorOf(g.ApplyConfig(ctx, api.ConfigApply{Merge: true, Config: config})),
			} {
				if !nodetest.Refused(err, "belongs to the cluster") {
					t.Errorf("%s: %v", what, err)
				}
			}
		}
	})
}

func TestNewUserHasTheLeastRole(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "without a role", 1, 0, func(f *nodetest.Fleet) {
		if u := nodetest.Must(f.Last().AddUser(f.T.Context(), api.NewUser{Name: "ben", Password: "korrekt pferd"})); u.Role != api.RoleUser {
			f.T.Errorf("the role is %s", u.Role)
		}
	})
}
