//go:build lab

package lab_test

import (
	"encoding/json"
	"flag"
	"fmt"
	"net/http"
	"net/http/cookiejar"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"gatemesh/internal/releasetest"
	"gatemesh/node/lab/labtest"
)

var storeRelease = flag.String("lab.store", "", "release, by its commit, whose folder of test data TestLabStoreRelease writes")

// TestLabStoreRelease writes the folder of a new release with that release's own program.
func TestLabStoreRelease(t *testing.T) {
	if *storeRelease == "" {
		t.Skip("-lab.store names no release")
	}
	dir := releasetest.Dir(*storeRelease)
	if err := os.Mkdir(dir, 0o755); err != nil {
		t.Fatalf("the files of a release never change: %v", err)
	}
	r := release(*storeRelease)
	if t.Run("data", func(t *testing.T) { writeRelease(t, r, dir, true) }) && r.since(firstWithNames) {
		writeNames(t, r, dir)
	}
}

// A release is the commit of one.
type release string

// since reports whether the release is the given one or later.
func (r release) since(commit string) bool {
	return slices.Index(releasetest.Commits, string(r)) >= slices.Index(releasetest.Commits, commit)
}

const (
	releaseSecret  = "a sentence is a good one" // of users, backups and directories
	firstWithUsers = "166a9dcc"                 // also has groups, enrol keys and our client
	firstWithEpoch = "a02a82e9"
	firstWithSets  = "47fa0855" // 0.2.0, which also has auditors
)

// A releaseLab is a lab with the machines of a release's test data.
type releaseLab struct {
	*labtest.Lab
	t       *testing.T
	dir     string
	a, b    *labtest.Gateway
	stolen  *labtest.Gateway
	server  *labtest.Host
	machine *labtest.Node // of our own client
}

func newReleaseLab(t *testing.T, dir string) *releaseLab {
	lab := labtest.New(t)
	c := &releaseLab{Lab: lab, t: t, dir: dir, a: lab.Gateway("a"), b: lab.Gateway("b"), stolen: lab.Gateway("stolen")}
	c.server = lab.Host("server")
	c.machine = lab.Node("kiosk", labtest.Internet, 40)
	return c
}

// use makes the gateways run a release's program.
func (c *releaseLab) use(r release) {
	program, err := labtest.EarlierBuild(string(r))
	if err != nil {
		c.t.Fatal(err)
	}
	for _, g := range []*labtest.Gateway{c.a, c.b, c.stolen} {
		g.Use(program)
	}
}

// try runs a command of a gateway's program on the gateway's machine.
func (c *releaseLab) try(g *labtest.Gateway, args ...string) (string, error) {
	env := []string{"env", "GATEMESH_RECEIVER_URL=https://pager.example/hook"}
	for _, name := range []string{"PASSWORD", "PASSPHRASE", "BIND_PASSWORD"} {
		env = append(env, "GATEMESH_"+name+"="+releaseSecret)
	}
	return g.Try("", slices.Concat(env, []string{g.Program(), "--socket", g.Socket()}, args)...)
}

// run is like try for a command whose words have no spaces.
func (c *releaseLab) run(g *labtest.Gateway, command string) string {
	c.t.Helper()
	out, err := c.try(g, strings.Fields(command)...)
	if err != nil {
		c.t.Fatalf("%s: gatemesh %s: %v", g.Name, command, err)
	}
	return out
}

func (c *releaseLab) path(name string) string { return filepath.Join(c.dir, name) }

// save stores the output of a command at gateway a.
func (c *releaseLab) save(name, command string) {
	c.t.Helper()
	c.write(name, c.run(c.a, command))
}

func (c *releaseLab) write(name, text string) {
	c.t.Helper()
	if err := os.WriteFile(c.path(name), []byte(text), 0o644); err != nil {
		c.t.Fatal(err)
	}
}

func (c *releaseLab) read(name string) string {
	c.t.Helper()
	b, err := os.ReadFile(c.path(name))
	if err != nil {
		c.t.Fatal(err)
	}
	return string(b)
}

// stock starts a stock client with a stored file.
func (c *releaseLab) stock(name string) *labtest.Client {
	c.t.Helper()
	conf, err := labtest.ParseConfig(c.read(name + ".conf"))
	if err != nil {
		c.t.Fatal(err)
	}
	client := c.Client(name, conf)
	client.Up()
	return client
}

func (c *releaseLab) waitReaches(client *labtest.Client) {
	c.t.Helper()
	c.Eventually(recoverLimit, client.Name+" reaches the server", func() bool {
		_, err := client.PingOnce(c.server.LAN, 300*time.Millisecond)
		return err == nil
	})
}

// connectOurs runs our client with a state directory until it is connected, and gateway a agrees.
func (c *releaseLab) connectOurs(state string, args ...string) *labtest.Process {
	c.t.Helper()
	p := c.machine.Start("connect", nil, slices.Concat([]string{c.a.Program(), "connect", "--state", state, "--proxy", "1080"}, args)...)
	c.Eventually(recoverLimit, "our client is connected", func() bool {
		out, _ := c.machine.Try("", c.a.Program(), "connect", "status", "--state", state, "--json") // fails until it runs
		return strings.Contains(out, `"state": "connected"`)
	})
	return p
}

// waitFor waits until the output of a command has all texts.
func (c *releaseLab) waitFor(g *labtest.Gateway, command string, texts ...string) {
	c.t.Helper()
	var out string
	var err error
	has := c.Within(recoverLimit, func() bool {
		out, err = c.try(g, strings.Fields(command)...)
		return !slices.ContainsFunc(texts, func(text string) bool { return !strings.Contains(out, text) })
	})
	if !has {
		c.t.Fatalf("%s: gatemesh %s = %v, want %q in:\n%s", g.Name, command, err, texts, out)
	}
}

// writeRelease builds a cluster of two with a release's program, and leaves its files in dir. The cluster has an object
// of each kind that the release knows. Each gateway ends with changes that the other lacks.
func writeRelease(t *testing.T, r release, dir string, evict bool) {
	c := newReleaseLab(t, dir)
	c.use(r)
	a, b := c.a, c.b
	c.form()
	c.save("early.conf", "device add early")
	if evict {
		c.writeEviction()
	}
	c.writeObjects(r)

	c.waitReaches(c.stock("laptop"))
	if r.since(firstWithUsers) {
		state := filepath.Join(t.TempDir(), "client")
		client := c.connectOurs(state, "file:"+c.path("enrol-key"))
		c.waitFor(b, "device list --json", `"kiosks"`)
		client.Stop()
		c.pack(state, "client.zip")
	}
	c.waitFor(a, "history laptop --json", `"endpoint"`)
	c.waitFor(b, "device list", "last")
	export := "config export --secrets"
	if r.since("ba4a4488") {
		export += " --all-devices"
	}
	c.save("export.toml", export)
	c.run(a, "backup "+c.path("backup.age"))

	b.Stop()
	c.run(a, "device disable last")
	c.run(a, "device set till --untag lent")
	c.run(a, "device add only-at-a")
	a.Stop()
	b.Start()
	b.WaitReady()
	c.run(b, "device add only-at-b")
	b.Stop()
	c.pack(a.Data, "a.zip")
	c.pack(b.Data, "b.zip")
}

// form makes a new cluster of the gateways a and b.
func (c *releaseLab) form() {
	c.a.Start("--name", "a")
	c.a.WaitReady()
	c.b.Start("--name", "b", "--key", c.a.Key(), "--join", c.a.Addr.String())
	c.b.WaitReady()
}

func (c *releaseLab) pack(dir, name string) {
	if err := releasetest.Pack(dir, c.path(name)); err != nil {
		c.t.Fatal(err)
	}
}

// writeEviction evicts a gateway that is switched off, and so does not learn of it.
func (c *releaseLab) writeEviction() {
	c.stolen.Start("--name", "stolen", "--key", c.a.Key(), "--join", c.a.Addr.String())
	c.stolen.WaitReady()
	c.save("stolen-token", "api-token create early --role admin --ttl 87600h")
	c.run(c.a, "user add early --role admin")
	c.waitFor(c.stolen, "user list", "early")
	c.write("thief-token", c.run(c.stolen, "api-token create thief --role admin --ttl 87600h"))
	c.waitFor(c.a, "api-token list", "thief")
	c.stolen.Stop()
	c.pack(c.stolen.Data, "stolen.zip")
	c.run(c.a, "gateway evict stolen --yes")
	c.waitFor(c.b, "gateway evicted", "stolen")
}

func (c *releaseLab) writeObjects(r release) {
	a := c.a
	for _, name := range []string{"laptop", "disabled", "removed"} {
		c.save(name+".conf", "device add "+name+" --tag staff")
	}
	for _, command := range []string{
		"cluster set audit-days 3650",
		"cluster set history-days 3650",
		"cluster set login-hours 8",
		"network add office " + c.server.LAN.String() + "/32 --via a,b --probe " + c.server.LAN.String(),
		"network add lab 10.30.0.0/24 --via b --routed",
		"device add till --tag tills --tag lent --note Köln --expires 2099-12-31",
		"device add shop --networks 10.20.0.0/24",
		"rule allow --from tag:tills --to network:office:tcp/443 --note payments",
		"rule allow --from tag:staff --to network:office",
		"rule allow --from early --to network:office",
		"rule allow --from shop --to till:udp/53",
		"rule default --networks deny --force",
		"rule expect deny --from till --to " + c.server.LAN.String() + ":tcp/22",
		"user add anna --role admin",
		"user add gone --role viewer",
		"device invite guest",
		"alert receiver add pager webhook",
		"directory ldap --url ldaps://ldap.example --bind-dn cn=vpn --base-dn dc=example --group admin:cn=admins --force",
	} {
		c.run(a, command)
	}
	policy, certificate := "policy", "certificate"
	if r.since(firstWithEpoch) {
		policy, certificate = "gateway policy", "cluster certificate"
	}
	yes := ""
	if r.since("fd95a8e2") {
		yes = " --yes"
	}
	c.run(a, policy+" prefer b --tag tills")
	c.run(a, "device disable disabled")
	c.run(a, "device remove removed"+yes)
	c.run(a, "user remove gone"+yes)
	c.save("api-token", "api-token create robot --role admin --ttl 87600h")
	c.save("ca.pem", certificate)
	c.save("cluster-key", "key show")
	if r.since(firstWithUsers) {
		c.run(a, "user add bob --role admin --group staff")
		c.saveTokenOf("anna")
		c.saveTokenOf("bob")
		c.run(a, "user disable bob --yes")
		c.run(a, "cluster set totp-roles viewer,operator")
		c.run(a, "cluster set tag-roles tills=admin")
		c.run(a, "rule allow --from group:staff --to network:lab")
		var rule struct{ ID string }
		a.JSON(&rule, "rule", "allow", "--from", "tag:tills", "--to", "network:lab")
		c.run(a, "rule disable "+rule.ID)
		c.save("enrol-key", "enrol-key create --name kiosks --uses 5 --tag kiosks --expires 3650d")
		c.run(a, "enrol-key create --name guarded --uses 5 --approve --ephemeral --expires 3650d")
	}
	if r.since(firstWithSets) {
		for _, command := range []string{
			"rule set add scales 10.20.0.16/28 10.20.0.7 10.20.0.8",
			"rule set remove scales 10.20.0.8",
			"rule allow --from set:scales --to network:office:tcp/443",
			"device add shop-standby --standby-for shop --probe 10.20.0.1",
			"dns add wiki.corp.example 10.30.0.5",
			"user add carla --role auditor",
			"cluster set operator-groups group:staff",
			"cluster set client-kill-switch tills",
		} {
			c.run(a, command)
		}
	}
	c.run(a, "device add last")
}

// saveTokenOf stores an API token that a user creates after a login.
func (c *releaseLab) saveTokenOf(user string) {
	browser := httpFrom(c.machine, c.read("ca.pem"))
	browser.Jar, _ = cookiejar.New(nil) // never fails
	if status := c.logIn(browser, user); status != http.StatusOK {
		c.t.Fatalf("the login of %s = %d, want 200", user, status)
	}
	body := fmt.Sprintf(`{"name": "of-%s", "role": "admin", "ttl": %d}`, user, 3650*24*3600)
	resp, err := browser.Post(c.adminURL()+"/api/v1/api-tokens", "application/json", strings.NewReader(body))
	if err != nil {
		c.t.Fatal(err)
	}
	defer resp.Body.Close()
	var created struct{ Token, Detail string }
	if err := json.NewDecoder(resp.Body).Decode(&created); err != nil || created.Token == "" {
		c.t.Fatalf("create a token as %s: %s %s: %v", user, resp.Status, created.Detail, err)
	}
	c.write(user+"-token", created.Token)
}
