//go:build linux

package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"
)

const password = "a long phrase that only times things"

// A row is one operation. Its functions get the number of the run, for which # stands in commands, paths and bodies.
type row struct {
	name        string
	before, run action // before may be nil, and is not measured
	once        bool
}

type action func(l *lab, i int) error

func numbered(text string, i int) string { return strings.ReplaceAll(text, "#", strconv.Itoa(i)) }

func command(args string) action {
	return func(l *lab, i int) error {
		_, err := l.run(numbered(args, i))
		return err
	}
}

// withFile is like command, but first writes a file with the name "input".
func withFile(args, text string) action {
	return func(l *lab, i int) error {
		if err := os.WriteFile("input", []byte(numbered(text, i)), 0o600); err != nil {
			return err
		}
		return command(args)(l, i)
	}
}

func apply(tables string) action {
	return withFile("config apply --merge --yes input", "format = 1\n"+tables)
}

func request(name, line, body string) row {
	return row{
		name:   "api." + name,
		before: func(l *lab, _ int) error { return l.call("GET settings", "") }, // gets a token and a connection
		run:    func(l *lab, i int) error { return l.call(numbered(line, i), numbered(body, i)) },
	}
}

// lines joins the results of a function for 0 to n-1.
func lines(n int, line func(i int) string) string {
	var b strings.Builder
	for i := range n {
		b.WriteString(line(i) + "\n")
	}
	return b.String()
}

// A fleet has the numbers of a cluster's objects. Each device has two tags, and an owner unless it is a branch.
type fleet struct {
	*rand.Rand
	devices, branches, users, groups, sites, networks, records, rules int
}

func newFleet(scale int, seed uint64) *fleet {
	f := &fleet{Rand: rand.New(rand.NewPCG(seed, 0)), users: 200 * scale, groups: 20 * scale, sites: 50 * scale, rules: 100 * scale}
	f.networks, f.records = min(20*scale, 120), min(200*scale, 480) // the product's limits are near
	f.branches = 100*scale - f.networks
	f.devices = 2000*scale - f.branches
	return f
}

// any returns a prefix with a random number below n.
func (f *fleet) any(prefix string, n int) string { return prefix + strconv.Itoa(f.IntN(n)) }

func (f *fleet) rule(i int) string {
	site, group, lan := f.any("tag:site", f.sites), f.any("group:g", f.groups), f.any("network:lan", f.networks)
	ends := [][2]string{
		{site, lan},
		{site, lan},
		{f.any("tag:role", 10), lan},
		{site, f.any("network:saas", f.networks)},
		{group, lan},
		{group, site},
		{f.any("user:u", f.users), f.any("10.1.", f.networks) + ".9"},
		{"d" + strconv.Itoa(100+f.IntN(f.devices-100)), lan},
		{site, f.any("br", f.branches)},
		{"tag:branch", lan},
	}[f.IntN(10)]
	return fmt.Sprintf("[[rules.allow]]\nfrom = '%s'\nto = '%s:tcp/%d'", ends[0], ends[1], 1000+i)
}

// fillingRows returns the rows that fill the cluster, in order. The first does not depend on the seed.
func (f *fleet) fillingRows() []row {
	users := lines(f.users, func(i int) string { return fmt.Sprintf("[[user]]\nname = 'u%d'\ninitial-password = '%s'", i, password) })
	groups := lines(f.users, func(i int) string {
		return fmt.Sprintf("[[user]]\nname = 'u%d'\ngroups = ['g%d', '%s']", i, i%f.groups, f.any("team", f.groups))
	})
	networks := lines(f.networks, func(i int) string {
		return numbered("[[network]]\nname = 'lan#'\nprefixes = ['10.1.#.0/24']\nvia = ['gw1']", i)
	})
	domains := lines(f.networks, func(i int) string {
		return numbered("[[network]]\nname = 'saas#'\ndomains = ['saas#.example', '*.saas#.example']\n"+
			"resolves-to = ['10.1.0.0/16']\nsynthetic-prefix = '198.18.#.0/24'\nvia = ['gw1']", i)
	})
	records := lines(f.records, func(i int) string {
		return fmt.Sprintf("[[dns-record]]\nname = 'h%d.corp.example'\ntargets = ['10.1.0.%d']", i, 1+i%250)
	})
	csv := "name,tags,note,networks\n" + lines(f.devices, func(i int) string {
		return fmt.Sprintf("d%d,%s %s,laptop %d in %s,", i, f.any("site", f.sites), f.any("role", 10), i, f.any("room ", 100))
	}) + lines(f.branches, func(i int) string {
		return fmt.Sprintf("br%d,branch %s,router,10.%d.%d.0/24", i, f.any("site", f.sites), 64+i/256, i%256)
	})
	owners := lines(f.devices, func(i int) string {
		return fmt.Sprintf("[[device]]\nname = 'd%d'\nowner = '%s'", i, f.any("u", f.users))
	})
	rules := "[rules]\ndevices = 'deny'\nnetworks = 'deny'\n[[rules.allow]]\nfrom = 'devices'\nto = 'gateways:udp/53'\n" +
		lines(f.rules, f.rule) + lines(f.sites/10, func(i int) string {
		return numbered("[[rules.expect]]\nfrom = 'tag:site#'\nto = '10.1.1.5:22'\nverdict = 'deny'", i)
	})
	addDevices := func(l *lab, i int) error {
		if err := withFile("device add --csv input --out all", csv)(l, i); err != nil {
			return err
		}
		return shell("mkdir files; mv all/d*0.conf files; rm -r all") // a tenth of the devices can connect
	}
	join := func(l *lab, _ int) error {
		token, err := l.run("token create -q")
		if err := errors.Join(err, os.WriteFile("token", []byte(token), 0o600)); err != nil {
			return err
		}
		return l.start("--join", "file:token", "--standby")
	}
	return []row{
		{name: "bulk.users", run: apply(users), once: true},
		{name: "bulk.groups", run: apply("[settings]\ndns = 'on'\n" + groups + networks + records), once: true},
		{name: "bulk.domains", run: apply(domains), once: true},
		{name: "bulk.add", run: addDevices, once: true},
		{name: "bulk.owners", run: apply(owners), once: true},
		{name: "bulk.rules", run: apply(rules), once: true},
		{name: "bulk.tag", run: command("device set d* --tag wave --yes"), once: true},
		{name: "bulk.disable", run: command("device disable d*"), once: true},
		{name: "bulk.enable", run: command("device enable d*"), once: true},
		{name: "join", run: join, once: true},
	}
}

// rows returns the rows for a filled cluster. Each can run without the others.
func (f *fleet) rows() []row {
	var ruleID string
	addRule := func(l *lab, _ int) error {
		out, err := l.run("rule allow --from tag:site3 --to network:lan2:tcp/70 --json")
		var rule struct{ ID string }
		err = errors.Join(err, json.Unmarshal([]byte(out), &rule))
		ruleID = rule.ID
		return err
	}
	export := command("config export --out all#.toml")
	backUp := command("backup saved#.age --passphrase file:secret")
	connect := func(l *lab, _ int) error { return l.connect() }
	idle := func(*lab, int) error { time.Sleep(30 * time.Second); return nil }
	return []row{
		{name: "idle.30s", before: command("status"), run: idle, once: true},
		{name: "version", run: command("version")},
		{name: "rule.allow", run: command("rule allow --from tag:site1 --to network:lan1:tcp/8#")},
		{name: "rule.allow.wide", run: command("rule allow --from devices --to network:lan1:tcp/6#")},
		{name: "rule.remove", before: addRule, run: func(l *lab, i int) error { return command("rule remove "+ruleID)(l, i) }},
		{name: "revocation", before: addRule, run: func(l *lab, i int) error { return revokeDuringChange(l, i, ruleID) }},
		{name: "network.add", run: command("network add new# 10.2.#.0/24 --via gw1 --yes")},
		{name: "network.set", run: command("network set lan3 --prefixes 10.1.3.0/24,10.3.#.0/24 --yes")},
		{name: "network.add.domain", run: command("network add newsaas# --domains new#.example --via gw1 --yes")},
		{name: "dns.add", run: command("dns add new#.corp.example 10.1.0.9")},
		{name: "dns.remove", run: command("dns remove h#.corp.example")},
		{name: "device.set.owner", run: command("device set d2# --owner u3")},
		{name: "device.set.tag", run: command("device set d2# --tag site3")},
		{name: "device.set.note", run: command("device set d2# --note changed")},
		{name: "device.disable", run: command("device disable d4#1")},
		{name: "device.add", run: command("device add t# --tag site1,role1")},
		{name: "device.add.branch", run: command("device add nb# --tag branch --networks 10.200.#.0/24")},
		{name: "device.file", run: command("device file d5#0 --update files/d5#0.conf")},
		{name: "user.set.group", run: command("user set u1# --add-group g3")},
		{name: "status.after-write", before: command("device set d9 --tag s#"), run: command("status")},
		{name: "status.after-rule", before: command("rule allow --from tag:site4 --to 10.1.1.1:tcp/5#"), run: command("status")},
		request("rule.allow", "PATCH rules", `{"add": [{"from": "tag:site2", "to": "network:lan1:tcp/9#"}]}`),
		request("network.add", "POST networks", `{"name": "api#", "prefixes": ["10.4.#.0/24"], "via": ["gw1"]}`),
		request("dns.add", "POST dns/records", `{"name": "api#.corp.example", "targets": ["10.1.0.9"]}`),
		request("device.set", "PATCH devices/d7#", `{"tags": ["site2", "role2"]}`),
		{name: "file.rule", run: apply("[[rules.allow]]\nfrom = 'tag:site5'\nto = 'network:lan1:tcp/4#'")},
		{name: "file.network", run: apply("[[network]]\nname = 'file#'\nprefixes = ['10.5.#.0/24']\nvia = ['gw1']")},
		{name: "file.owner", run: apply("[[device]]\nname = 'd8#'\nowner = 'u4'")},
		request("overview", "GET overview", ""),
		request("fleet", "GET fleet", ""),
		request("devices", "GET devices?limit=50", ""),
		request("devices.search", "GET devices?q=room+1#&limit=50", ""),
		request("rules", "GET rules", ""),
		request("networks", "GET networks", ""),
		request("audit", "GET audit?limit=50", ""),
		request("metrics", "GET /metrics", ""),
		{name: "list.devices", run: command("device list")},
		{name: "list.needs-file", run: command("device list --state needs-file")},
		{name: "list.access", run: command("rule access --from d1#")},
		{name: "export.devices", run: command("device export")},
		{name: "export.access", run: command("rule access --csv")},
		{name: "export.audit", run: command("audit export")},
		{name: "export.config", run: export},
		{name: "file.unchanged", before: command("config export --out same#.toml"), run: command("config apply --yes same#.toml")},
		{name: "backup", run: command("backup backup#.age --passphrase file:secret")},
		{name: "restore", before: backUp, run: command("restore saved#.age --data restored# --passphrase file:secret")},
		{name: "connected.idle.30s", before: connect, run: idle, once: true},
		{name: "connected.status", before: connect, run: command("status")},
		{name: "connected.list", before: connect, run: command("device list --limit 50")},
		{name: "connected.history", before: connect, run: command("history")},
		{name: "user.disable", run: command("user disable u2# --yes")}, // last: the user's devices can no longer connect
	}
}

// revokeDuringChange removes a rule while a change of a network is judged. The row's wall time lasts until the gateway no
// longer has the rule.
func revokeDuringChange(l *lab, i int, id string) error {
	if err := l.call("GET rules/"+id, ""); err != nil {
		return err
	}
	var g errgroup.Group
	g.Go(l.command(numbered("network set lan4 --prefixes 10.1.4.#/32 --yes", i)).Run)
	time.Sleep(100 * time.Millisecond)
	began := time.Now()
	g.Go(l.command("rule remove " + id).Run)
	var err error
	for err == nil && time.Since(began) < 2*time.Minute {
		time.Sleep(20 * time.Millisecond)
		err = l.call("GET rules/"+id, "")
	}
	l.latency = time.Since(began)
	if !errors.Is(err, errNotFound) {
		return errors.Join(errors.New("the rule has stayed"), err, g.Wait())
	}
	return g.Wait()
}
