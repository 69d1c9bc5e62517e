package admin

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/agent/control"
)

// document parses the fields of an [api.ConfigApply], where those of its Config stand at the top level.
func document(t *testing.T, format string, args ...any) (a api.ConfigApply) {
	t.Helper()
	text := []byte("{" + fmt.Sprintf(format, args...) + "}")
	nodetest.NoError(t, json.Unmarshal(text, &a))
	nodetest.NoError(t, json.Unmarshal(text, &a.Config))
	return a
}

// applyTwice applies a document and checks the changes. It then checks that neither the same document nor an export writes
// anything.
func applyTwice(ctx context.Context, t *testing.T, g *nodetest.Gateway, a api.ConfigApply, want string) {
	t.Helper()
	out, err := g.ApplyConfig(ctx, a)
	nodetest.NoError(t, err)
	var got []string
	for _, c := range out.Changes {
		got = append(got, strings.TrimSpace(c.What+" "+c.Object+" "+strings.Join(c.Fields, ", ")))
	}
	if got := strings.Join(got, "; "); got != want {
		t.Errorf("changes:\n%s\nwant:\n%s", got, want)
	}
	time.Sleep(2 * time.Second) // for the background work on the devices of disabled owners
	store := g.Store()
	for i, again := range []api.ConfigApply{a, {Config: nodetest.Must(g.Config(ctx, false))}, {Config: nodetest.Must(g.Config(ctx, true))}} {
		if again.Config.Rules != nil { // an apply stores the defaults of a new cluster
			again.Config.Rules.Defaults = api.RuleDefaults{}
		}
		before := store.Digest()
		if out, err := g.ApplyConfig(ctx, again); err != nil || len(out.Changes) > 0 || !bytes.Equal(before, store.Digest()) {
			t.Errorf("repetition %d of %q: %v, %v, or the store has changed", i, want, out.Changes, err)
		}
	}
}

// applyRefused checks that a document is refused without a write and without showing a secret.
func applyRefused(ctx context.Context, t *testing.T, g *nodetest.Gateway, a api.ConfigApply, says string) {
	t.Helper()
	store := g.Store()
	synctest.Wait()
	before := store.Digest()
	_, err := g.ApplyConfig(ctx, a)
	e, ok := errors.AsType[*api.Error](err)
	if !ok || !strings.Contains(e.Message, says) || strings.Contains(e.Message+e.Hint, "hush") || !bytes.Equal(before, store.Digest()) {
		t.Errorf("got %v, want %q and an unchanged store", err, says)
	}
}

func TestConfigUsers(t *testing.T) {
	t.Parallel()
	nodetest.WithAnna(t, func(t *testing.T, _ *nodetest.World, a, b *nodetest.Gateway, l api.NewLogin) {
		ctx, key := t.Context(), nodetest.NewPublicKey()
		const anna = `{"name":"anna","password":"korrekt pferd"}`
		file := func(ben, laptop string) api.ConfigApply {
			return document(t, `"users":[%s,{"name":"ben","initial_password":"hush hush hush",%s}],
				"devices":[{"name":"laptop","key":%q,"owner":"ben",%s}],
				"rules":{"defaults":{"networks":"deny"},"rules":[{"from":"user:ben","to":"10.1.0.1"},{"from":"group:staff","to":"10.2.0.1"},
					{"from":"laptop","to":"10.1.0.1:22","expect":"allow"},{"from":"laptop","to":"10.2.0.1:22","expect":"allow"}]}`, anna, ben, key, laptop)
		}
		nodetest.Must(a.ApplyConfig(ctx, file(`"groups":["staff"]`, `"enabled":true`))) // rules and a device refer to a user who is new
		applyTwice(ctx, t, a, file(`"groups":["staff"]`, `"enabled":true`), "")
		nodetest.WantAuthenticated(t, a, l.Token, "")
		if ben := nodetest.Must(b.ListUsers(ctx))[1]; ben.Role != api.RoleUser || !slices.Equal(ben.Devices, []string{"laptop"}) {
			t.Errorf("%+v", ben)
		}
		nodetest.Must(b.Login(ctx, api.Credentials{Name: "ben", Password: "hush hush hush"}))
		nodetest.NoError(t, a.SetPassword(ctx, "ben", api.Password{Password: "his own choice"}))
		applyTwice(ctx, t, a, file(`"role":"viewer"`, `"enabled":true`), "changed user ben role: user → viewer")
		applyRefused(ctx, t, a, file(`"groups":[]`, `"enabled":true`), "would break")

		nodetest.Must(a.ApplyConfig(ctx, file(`"enabled":false`, `"enabled":true`)))
		wantEnabled(t, "", a) // without the background work
		applyTwice(ctx, t, a, file(`"enabled":false`, `"enabled":true`), "")
		applyTwice(ctx, t, a, document(t, `"merge":true,"users":[{"name":"ben","enabled":true}]`), "changed user ben enabled: false → true")
		wantEnabled(t, "laptop", a, b)
		nodetest.Must(a.ChangeUser(ctx, "ben", api.UserChange{Disabled: new(true)}))
		applyTwice(ctx, t, a, file(`"enabled":true`, `"enabled":false`), "changed device laptop enabled: true → false; changed user ben enabled: false → true")
		wantEnabled(t, "", a, b)
		applyTwice(ctx, t, a, file(`"enabled":true`, `"enabled":true`), "changed device laptop enabled: false → true")

		for users, says := range map[string]string{
			anna:                                   "1 users are not in the file: ben",
			anna + "," + anna:                      "in the file twice",
			`{"name":"cleo"}`:                      "needs a password",
			`{"name":"cleo","password":"hush"}`:    "too short",
			`{"name":"ben","role":"king"}`:         "not a valid role",
			`{"name":"ben","groups":["No Group"]}`: "not a valid group",
			`{"name":"ben","password":"hush hush hush","initial_password":"hush hush hush"}`: "two passwords",
		} {
			applyRefused(ctx, t, a, document(t, `"settings":{"audit-days":"7"},"users":[%s]`, users), says)
		}
		applyTwice(ctx, t, a, document(t, `"remove":true,"users":[%s],"devices":[{"name":"laptop","key":%q,"owner":"ben"}],"rules":{}`, anna, key),
			"removed user ben; "+removedRules(nodetest.Must(a.ApplyConfig(ctx, document(t, `"dry_run":true,"rules":{}`)))))
		wantEnabled(t, "", a, b)
	})
}

// A directory's group that appears later neither takes over an exported rule nor makes it ambiguous.
func TestConfigExportsLocalGroups(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "namesake", 1, 0, func(f *nodetest.Fleet) {
		t, ctx, g := f.T, f.T.Context(), f.Last()
		nodetest.Must(g.ApplyConfig(ctx, document(t, `"rules":{"rules":[{"from":"group:staff","to":"10.2.0.1"}]}`)))
		store := g.Store()
		nodetest.NoError(t, store.ChangeOwner(ctx, api.ByOIDC, "1", func(o *cluster.Owner) { o.Name, o.Groups = "dora", []string{"staff"} }))
		applyTwice(ctx, t, g, api.ConfigApply{}, "")
	})
}

// A group's short name means the same in the setting require-login as in a rule.
func TestConfigLoginPolicyAndDisabledRules(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "directory group", 1, 0, func(f *nodetest.Fleet) {
		t, ctx, g := f.T, f.T.Context(), f.Last()
		store := g.Store()
		nodetest.NoError(t, store.ChangeOwner(ctx, api.ByOIDC, "1", func(o *cluster.Owner) { o.Name, o.Groups = "dora", []string{"staff"} }))
		applyTwice(ctx, t, g, document(t, `"settings":{"require-login":"group:staff=12h","login-destinations":"192.0.2.7:tcp/443"},
			"rules":{"rules":[{"from":"group:staff","to":"10.2.0.1","disabled":true}]}`),
			"changed setting login-destinations none → 192.0.2.7:tcp/443; changed setting require-login none → group:oidc/staff=12h; "+
				"added rule from group:oidc/staff to 10.2.0.1 disabled: false → true")

		// An unknown name may be a directory group whose members have not logged in yet.
		apply := func(group string) (api.ConfigApplied, error) {
			return g.ApplyConfig(ctx, document(t, `"settings":{"require-login":"group:%s=12h"}`, group))
		}
		f.WantRefusal(nodetest.ErrorOf(apply("sales")), "no known person is in the group")
		// The requirement keeps its group when nothing else names the group.
		nodetest.NoError(t, store.ChangeOwner(ctx, api.ByOIDC, "1", func(o *cluster.Owner) { o.Groups = []string{"sales"} }))
		nodetest.Must(apply("sales"))
		nodetest.NoError(t, store.ChangeOwner(ctx, api.ByOIDC, "1", func(o *cluster.Owner) { o.Groups = nil }))
		if got, err := apply("sales"); err != nil || len(got.Changes) > 0 {
			t.Errorf("after the last member has left: %v, %v; want no change", got.Changes, err)
		}

		// A rule that names an empty local group does not make the short name valid.
		nodetest.Must(g.ApplyConfig(ctx, document(t, `"merge":true,"rules":{"rules":[{"from":"group:ops","to":"10.2.0.2"}]}`)))
		f.WantRefusal(nodetest.ErrorOf(apply("ops")), "no known person is in the group")
		require := func(group string) (api.LoginPolicy, error) {
			return g.RequireLogin(ctx, api.LoginRequirementChange{Devices: "group:" + group, Lifetime: 60})
		}
		f.WantRefusal(nodetest.ErrorOf(require("ops")), "no known person is in the group")
		f.WantRefusal(nodetest.ErrorOf(require("local/ops")), "no gateway serves the web page") // the group is accepted
		nodetest.Must(apply("local/ops"))
		exported := nodetest.Must(g.Config(ctx, false))
		if got := exported.Settings["require-login"]; got != "group:local/ops=12h" {
			t.Errorf("exported require-login = %q, want the group with its source", got)
		}
		applyTwice(ctx, t, g, api.ConfigApply{Config: exported}, "")
	})
}

func removedRules(out api.ConfigApplied) string {
	var all []string
	for _, c := range out.Changes {
		all = append(all, c.What+" "+c.Object)
	}
	return strings.Join(all, "; ")
}

func TestConfigRefusesLockOut(t *testing.T) {
	t.Parallel()
	nodetest.WithAnna(t, func(t *testing.T, _ *nodetest.World, a, _ *nodetest.Gateway, l api.NewLogin) {
		socket, anna := t.Context(), api.WithCaller(t.Context(), l.Caller)
		token := nodetest.Must(a.CreateAPIToken(anna, api.NewAPIToken{Name: "ci", Role: api.RoleAdmin}))
		robot := api.WithCaller(socket, nodetest.Must(a.Authenticate(socket, token.Secret)))
		const ben = `{"name":"ben","role":"admin","password":"a long password"}`
		for _, users := range []string{``, `{"name":"anna","role":"viewer"}`, `{"name":"anna","enabled":false}`} {
			applyRefused(socket, t, a, document(t, `"remove":true,"users":[%s]`, users), "last administrator")
			applyRefused(anna, t, a, document(t, `"remove":true,"force":true,"users":[%s]`, users), "last administrator")
			for _, author := range []context.Context{anna, robot} {
				applyRefused(author, t, a, document(t, `"remove":true,"users":[%s]`, strings.Trim(ben+","+users, ",")), "lock you out")
			}
		}

		_, laptop := nodetest.AddOwnDevice(t, a, l, "laptop")
		inTunnel := api.Caller{Role: api.RoleAdmin, Address: netip.MustParseAddr(laptop.Device.Addresses[0])}
		handOver := document(t, `"users":[%s,{"name":"anna","enabled":false}]`, ben)
		applyRefused(api.WithCaller(socket, inTunnel), t, a, handOver, "disconnects anna.laptop")
		rekey := document(t, `"merge":true,"devices":[{"name":"anna.laptop","key":%q}]`, nodetest.NewPublicKey())
		applyRefused(api.WithCaller(socket, inTunnel), t, a, rekey, "disconnects anna.laptop")
		handOver.Force = true
		nodetest.Must(a.ApplyConfig(anna, handOver))
		applyTwice(socket, t, a, document(t, `"remove":true,"force":true,"users":[]`), "removed user anna; removed user ben")
	})
}

// certificateWithKey returns a PEM file that holds a certificate and its private key.
func certificateWithKey() []byte {
	key := ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))
	der := nodetest.Must(x509.CreateCertificate(rand.Reader, &x509.Certificate{}, &x509.Certificate{}, key.Public(), key))
	return append(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}),
		pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: nodetest.Must(x509.MarshalPKCS8PrivateKey(key))})...)
}

func TestConfigReceiversAndEnrolKeys(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "receivers", 1, 0, func(f *nodetest.Fleet) {
		t, ctx, g := f.T, f.T.Context(), f.Last()
		receiver := func(fields string) api.ConfigApply { return document(t, `"receivers":[{"name":"hook",%s}]`, fields) }
		applyTwice(ctx, t, g, receiver(`"kind":"webhook","url":"https://a.example/hush","secret":"hush"`), "added receiver hook")
		applyTwice(ctx, t, g, receiver(`"severity":"critical"`), "changed receiver hook severity: warning → critical")
		applyRefused(ctx, t, g, receiver(`"url":"https://b.example/hush"`), "for another server")
		applyRefused(ctx, t, g, receiver(`"url":"https://a.example/other"`), "for another server")
		applyRefused(ctx, t, g, receiver(`"kind":"slack","secret":""`), "may contain a secret")
		if export := string(nodetest.Must(json.Marshal(nodetest.Must(g.Config(ctx, true))))); strings.Contains(export, "hush") {
			t.Errorf("the export has a secret: %s", export)
		}
		applyRefused(ctx, t, g, receiver(`"url":"hush","secret":"hush"`), `receiver "hook": the URL is missing`)
		applyTwice(ctx, t, g, receiver(`"url":"https://b.example/hush","secret":"hush2"`),
			"changed receiver hook server: https://a.example → https://b.example, url, secret")
		applyTwice(ctx, t, g, receiver(fmt.Sprintf(`"certificate":%q,"key":%[1]q`, certificateWithKey())), "changed receiver hook certificate, key")
		if export := string(nodetest.Must(json.Marshal(nodetest.Must(g.Config(ctx, false))))); strings.Contains(export, "PRIVATE KEY") {
			t.Errorf("the export has a private key: %s", export)
		}
		if all := nodetest.Must(g.ListReceivers(ctx)); len(all) != 1 || all[0].Server != "https://b.example" {
			t.Errorf("%+v", all)
		}
	})
	nodetest.WithFleet(t, "enrol keys", 1, 0, func(f *nodetest.Fleet) {
		t, ctx, g := f.T, cluster.WithActor(f.T.Context(), cluster.Actor{Name: "anna"}), f.Last()
		first, second := strings.Repeat("hush1", 6), strings.Repeat("hush2", 6)
		file := func(secret, fields string) api.ConfigApply {
			return document(t, `"enrol_keys":[{"name":"kiosks","secret":%q,%s}]`, secret, fields)
		}
		printed := func(secret string) control.EnrolKey {
			return nodetest.Must(control.ParseEnrolKey(nodetest.Must(g.PrintEnrolKey(ctx, "kiosks", api.EnrolKeySecret{Secret: secret})).Secret))
		}
		const expires = `"expires":"2001-01-01T00:00:00Z"`
		applyRefused(ctx, t, g, file("", expires), "has no secret")
		applyRefused(ctx, t, g, file("hush", expires), "26 to 64")
		applyRefused(ctx, t, g, file(first, `"uses":2`), "needs an expiry")
		applyTwice(ctx, t, g, file(first, expires), "added enrol key kiosks")
		if _, err := g.PrintEnrolKey(ctx, "kiosks", api.EnrolKeySecret{Secret: second}); !nodetest.Refused(err, "not the secret") {
			t.Errorf("a wrong secret: %v", err)
		}
		key := printed(first)
		wantEnrolment(t, g, key, control.DeviceActive, api.TokenUsed)
		applyTwice(ctx, t, g, file(key.Text(), expires), "") // neither a new key nor a new count
		wantEnrolment(t, g, key, control.KeyUsedUp, api.TokenUsed)
		applyTwice(ctx, t, g, file(first, `"uses":2,"approve":true`), "changed enrol key kiosks uses: 1 → 2, approve: false → true")
		wantEnrolment(t, g, key, control.DevicePending, api.TokenUsed)
		if audit := fmt.Sprint(nodetest.Must(g.ListAudit(ctx, api.AuditQuery{}))); !strings.Contains(audit, "{uses 1 2}") {
			t.Errorf("the audit log lacks the change: %s", audit)
		}

		applyTwice(ctx, t, g, file(second, expires), "changed enrol key kiosks secret")
		wantEnrolment(t, g, key, control.KeyUnknown, api.TokenOpen)
		wantEnrolment(t, g, printed(second), control.DevicePending, api.TokenOpen)
		nodetest.NoError(t, g.RevokeEnrolKey(ctx, "kiosks"))
		applyRefused(ctx, t, g, file(second, expires), "was revoked")
	})
}

// Applying an export or an old file does not make valid what an evicted gateway wrote or knows.
func TestConfigAfterAnEviction(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		a, b, stolen := nodetest.Three(t, nodetest.New(t, 32))
		const key = `"enrol_keys":[{"name":"kiosks","secret":"%026d","expires":"2001-01-01T00:00:00Z"%s}]`
		nodetest.Must(a.ApplyConfig(ctx, document(t, key, 1, "")))
		time.Sleep(time.Second)
		a.Disconnect()
		time.Sleep(5 * time.Second)
		nodetest.Must(stolen.ApplyConfig(ctx, document(t, key+`,"users":[{"name":"eve","role":"admin","groups":["staff"],"password":"a long password"}],
			"receivers":[{"name":"spy","kind":"syslog","url":"udp://10.9.9.9"}]`, 1, `,"tags":["admins"]`)))
		time.Sleep(time.Second)
		stolen.Kill()
		nodetest.Must(a.EvictGateway(ctx, stolen.Name, api.EvictOptions{}))
		a.Reconnect()
		time.Sleep(time.Minute)

		export := nodetest.Must(b.Config(ctx, true))
		if got := string(nodetest.Must(json.Marshal([]any{export.Users, export.Receivers}))); got != `[null,null]` {
			t.Errorf("exported: %s", got)
		}
		applyTwice(ctx, t, b, document(t, key, 1, ""), "")
		applyRefused(ctx, t, b, document(t, key, 1, `,"uses":5`), "is suspended")
		applyTwice(ctx, t, b, document(t, key, 2, ""), "changed enrol key kiosks secret")
		if _, err := b.Login(ctx, api.Credentials{Name: "eve", Password: "a long password"}); err == nil {
			t.Error("eve has logged in with a password that the evicted gateway knows")
		}
	})
}
