//go:build lab

package lab_test

import (
	"cmp"
	"fmt"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"
)

// TestLabManual runs the commands of the guides against a company whose devices are connected. After each
// command, every device must resolve and reach what it did before, unless the command forbids that. If the command
// has warned, the lab applies the remedy first. With -v it prints each command, and what the devices gain and lose.
func TestLabManual(t *testing.T) {
	for name, guides := range map[string][]guide{
		"closed first": {
			productionGuide, networksGuide, rulesGuide, dnsGuide, recordsGuide, domainsGuide,
			branchesGuide, routersGuide, configFileGuide,
		},
		"closed last": {
			dnsGuide, networksGuide, branchesGuide, routersGuide, recordsGuide,
			rulesGuide, productionGuide, configFileGuide,
		},
		"names first": {recordsGuide, domainsGuide},
	} {
		t.Run(name, func(t *testing.T) {
			c := newCompany(t)
			c.checkDevices("at the start", nil)
			for _, g := range guides {
				c.followGuide(g)
			}
		})
	}
}

// A direction holds what the text around a command says. Most commands need none.
type direction struct {
	forbids []string // patterns for the probes that the command is meant to end
	opens   []string // the probes that must pass afterwards
	warns   string   // the command must print this
	fails   string   // the command exits with an error, and prints this

	machine string               // "": that of the prompt
	before  string               // a script that runs first, in the same shell
	replace [2]string            // a placeholder and its value
	instead func(command string) // runs in place of the command
	after   func(output string)
}

// Groups of probes that a rule allows or forbids together.
var (
	// bob's split tunnel does not carry the internet.
	toInternet     = internetProbes("anna", "laptop", "nas", "phone", "till-7")
	helpdeskToWiki = []string{"anna/wiki", "bob/wiki"}
	othersToWiki   = []string{"laptop/wiki", "nas/wiki", "phone/wiki", "till-7/wiki"}
)

// directions returns the directions for a guide, each under a part of its commands.
func (c *company) directions(g guide) map[string]direction {
	return map[guide]func() map[string]direction{
		productionGuide: c.productionDirections,
		networksGuide:   c.networksDirections,
		rulesGuide:      c.rulesDirections,
		dnsGuide:        c.dnsDirections,
		recordsGuide:    c.recordsDirections,
		domainsGuide:    c.domainsDirections,
		routersGuide:    c.routersDirections,
		branchesGuide:   c.branchesDirections,
		configFileGuide: c.configFileDirections,
	}[g]()
}

func (c *company) productionDirections() map[string]direction {
	return map[string]direction{
		"doctor --production": {fails: "not ready for production"}, // the lab has no mail server and no systemd
		"service install":     {instead: func(string) {}},          // gw2 runs already
		"rule allow":          {opens: []string{"anna/mail", "bob/mail", "phone/mail"}},
		"rule default":        {forbids: slices.Concat(toInternet, othersToWiki, helpdeskToWiki)},
		"export ":             {instead: c.prepareRemoteCommands},
		"key rotate signing":  {before: ". ./remote.env"},
		"gatemesh backup":     {replace: [2]string{"backup", "backup --recipient " + backupRecipient}},
	}
}

func (c *company) networksDirections() map[string]direction {
	return map[string]direction{
		"gatemesh up":          {instead: func(command string) { c.addFlags(command, "gw1", "gw2") }},
		"--routed":             {after: c.addPrintedRoutes},
		"ip route add":         {machine: "desk"},
		"device-allowed-ips":   splitsClient,
		"--update laptop.conf": c.splitsLaptop(),
		"gateway list": { // back to a full tunnel for the later pages; the rules may deny the internet
			before:  "gatemesh cluster set device-allowed-ips ''",
			forbids: internetProbes("till-7"),
		},
	}
}

func (c *company) rulesDirections() map[string]direction {
	ruleID := [2]string{" ID", ` $(gatemesh rule list | awk '/remote help/ {print $1}')`}
	return map[string]direction{
		"remote help":  {opens: helpdeskToWiki},
		"rule default": {forbids: slices.Concat(toInternet, othersToWiki, []string{"*/mail"})},
		"rule disable": {replace: ruleID, forbids: helpdeskToWiki, warns: "lost access to the network servers: anna, bob"},
		"rule remove":  {replace: ruleID},
		"rule test": {
			before: "gatemesh rule allow --from tag:helpdesk --to network:servers:tcp/443",
			opens:  helpdeskToWiki,
		},
		"user set": {before: "GATEMESH_PASSWORD='korrekt pferd' gatemesh user add anna --role admin"},
	}
}

func (c *company) dnsDirections() map[string]direction {
	return map[string]direction{
		"--update laptop.conf": {after: c.thenLoad("laptop"), opens: []string{"laptop/name-nas", "till-7/name-nas"}},
		"dig ": {
			machine: "ns",
			replace: [2]string{"gatemesh.internal", "vpn.corp.example | grep ^100"},
		},
		"gatemesh up": {instead: func(command string) { c.addFlags(command, "gw1") }},
	}
}

func (c *company) recordsDirections() map[string]direction {
	return map[string]direction{
		"dns add wiki":   {opens: []string{"anna/name-record", "laptop/name-record", "till-7/name-record"}},
		"dns add '*.app": {opens: []string{"anna/apps", "laptop/apps", "till-7/apps"}},
	}
}

func (c *company) domainsDirections() map[string]direction {
	return map[string]direction{
		"network add crm --domains 'crm": {before: "gatemesh device set anna bob --tag sales"},
		"--from tag:sales":               {opens: []string{"anna/crm", "anna/name-crm"}},
		"--update anna.conf":             {after: c.thenLoad("anna")},
		"--from tag:till": {
			replace: [2]string{"tag:till", "tag:thin"},
			opens:   []string{"till-7/pay"},
		},
		"rule default":       {forbids: slices.Concat(toInternet, othersToWiki, helpdeskToWiki, []string{"*/mail", "*/name-crm"})},
		"rule test":          {opens: []string{"anna/crm", "till-7/pay"}}, // their rules outlast the new default
		"--synthetic-prefix": {fails: "exists"},                           // the page offers it in place of its first command
	}
}

func (c *company) routersDirections() map[string]direction {
	return map[string]direction{
		"device add br1b": {
			replace: [2]string{"10.20.0.1", "10.20.0.50"}, // the printer, because 10.20.0.1 is br1's own address
			after:   c.startStandbyRouter,
		},
		"--primary": {opens: []string{"anna/printer"}},
	}
}

func (c *company) branchesDirections() map[string]direction {
	return map[string]direction{
		"network add":    {fails: "exists"}, // networks.md has added it
		"device add br1": {after: c.thenLoad("br1")},
		"--to br1": {
			before: "gatemesh device set anna --tag helpdesk",
			opens:  []string{"anna/printer"},
		},
		"device-allowed-ips":   splitsClient,
		"--update laptop.conf": c.splitsLaptop(),
	}
}

func (c *company) configFileDirections() map[string]direction {
	return map[string]direction{
		"config diff": {
			before: `sed -i "s/^max-instances.*/max-instances = '3'/" cluster.toml`,
			fails:  "max-instances",
		},
		"device remove":   {forbids: []string{"laptop/*"}},
		"enrol-key print": {before: c.applyExample()},
	}
}

// A tunnel for the cluster's networks does not lead to a LAN that is no network.
var splitsClient = direction{forbids: []string{"till-7/mail"}, warns: "has lost a route: till-7"}

func (c *company) splitsLaptop() direction {
	return direction{forbids: []string{"laptop/mail"}, after: c.thenLoad("laptop")}
}

// thenLoad returns a value for direction.after that connects a stock client with its new file.
func (c *company) thenLoad(device string) func(string) {
	return func(string) { c.load(device) }
}

// internetProbes returns the devices' probes whose servers are on the internet.
func internetProbes(devices ...string) (probes []string) {
	for _, device := range devices {
		probes = append(probes, device+"/internet", device+"/crm", device+"/pay")
	}
	return probes
}

// backupRecipient is the example in the documentation of age.
const backupRecipient = "age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p"

// addFlags restarts gateways with the flags of a command `gatemesh up`.
func (c *company) addFlags(command string, gateways ...string) {
	_, flags, _ := strings.Cut(command, "gatemesh up ")
	for _, name := range gateways {
		c.restart(name, flags)
	}
}

// addPrintedRoutes gives the server the IPv4 routes that a command has asked for.
func (c *company) addPrintedRoutes(output string) {
	routes := regexp.MustCompile(`ip route add [0-9./]+ via [0-9.]+`).FindAllString(output, -1)
	c.sh("wiki", strings.Join(routes, "\n"))
}

// prepareRemoteCommands follows docs/recovery.md, and saves a command that exports variables.
func (c *company) prepareRemoteCommands(export string) {
	c.write("gw1/remote.env", export)
	c.sh("gw1", `umask 077
		gatemesh cluster set admin-names vpn.example.org
		gatemesh api-token create laptop --role admin >admin.token`)
	c.await("gw1", "gatemesh cluster certificate >ca.pem && (. ./remote.env; gatemesh cluster sync)")
}

// startStandbyRouter makes br1b a connector, as its page says.
func (c *company) startStandbyRouter(string) {
	c.sh("br1b", guideExample(c.t, routersGuide, "sh"))
	c.load("br1b")
}

// applyExample returns a script that merges the file on the page on Git into the cluster.
func (c *company) applyExample() string {
	return "cat >example.toml <<'END'\n" + guideExample(c.t, configFileGuide, "toml") + `END
		umask 077; mkdir secrets
		echo https://198.51.100.20/hook >secrets/slack.url
		tr -d - </proc/sys/kernel/random/uuid >secrets/kiosks
		GATEMESH_SECRET_ANNA='korrekt pferd' gatemesh config apply --merge example.toml`
}

// guideExample returns a guide's first code block in a language.
func guideExample(t *testing.T, g guide, language string) string {
	t.Helper()
	_, block, ok := strings.Cut(g.read(t), "```"+language+"\n")
	if !ok {
		t.Fatalf("%+v has no code block in the language %q", g, language)
	}
	block, _, _ = strings.Cut(block, "```")
	return block
}

func (c *company) followGuide(g guide) {
	directions := c.directions(g)
	unused := c.directions(g)
	for _, step := range parseGuide(g.read(c.t)) {
		var d direction
		for part := range directions {
			if strings.Contains(step.command, part) {
				d = directions[part]
				delete(unused, part)
			}
		}
		position := fmt.Sprintf("%s:%d: %s", g.page, step.line, step.command)
		output := c.runCommand(position, step, d)
		c.t.Logf("%s\n%s", position, output)
		if d.after != nil {
			d.after(output)
		}
		c.working = append(c.working, d.opens...)
		c.heedWarnings(output)
		worked := c.working
		c.checkDevices(position, d.forbids)
		if strings.Contains(step.command, "gatemesh rule ") {
			c.checkLossesWereNamed(position, output, missingFrom(c.working, worked))
		}
	}
	for part := range unused {
		c.t.Errorf("%s has no command with %q", g.page, part)
	}
}

func (c *company) runCommand(position string, step tutorialStep, d direction) (output string) {
	if d.instead != nil {
		d.instead(step.command)
		return ""
	}
	command := strings.Replace(step.command, d.replace[0], d.replace[1], 1)
	output, err := c.machines[cmp.Or(d.machine, step.machines)].run(d.before + "\n" + command)
	if (err != nil) != (d.fails != "") {
		c.t.Errorf("%s ends with %v; want a failure: %v\n%s", position, err, d.fails != "", output)
	}
	if want := cmp.Or(d.fails, d.warns); !strings.Contains(output, want) {
		c.t.Errorf("%s does not print %q", position, want)
	}
	return output
}

// warnedOf returns a function that reports whether a command's output says that a device has suffered a harm.
func warnedOf(output, harm string) func(device string) bool {
	warnings := regexp.MustCompile(`(?m)^warning: (\d+) .* `+harm+`: (.*)`).FindAllStringSubmatch(output, -1)
	return func(device string) bool {
		return slices.ContainsFunc(warnings, func(warning []string) bool {
			const maxNames = 5
			count, _ := strconv.Atoi(warning[1]) // only digits match
			return count > maxNames || slices.Contains(strings.Split(warning[2], ", "), device)
		})
	}
}

// checkLossesWereNamed fails the test unless a command's output names the device of each probe that it has ended.
func (c *company) checkLossesWereNamed(position, output string, lost []string) {
	losesAccess := warnedOf(output, "access to .*")
	for _, probe := range lost {
		if device, _, _ := strings.Cut(probe, "/"); !losesAccess(device) {
			c.t.Errorf("%s ends %s, but does not say that %s has lost access", position, probe, device)
		}
	}
}

// heedWarnings repairs the losses that a command has announced, so that the later commands have something to break.
// Devices that still work keep their old files.
func (c *company) heedWarnings(output string) {
	if !regexp.MustCompile(`warning: \d+ device`).MatchString(output) {
		return
	}
	losesDNS := warnedOf(output, "lost DNS")
	needsFile := warnedOf(output, "needs? a new file")
	c.Observe(time.Second)
	lost := strings.Join(missingFrom(c.probe(), c.working), " ")
	for _, device := range append([]string{"till-7"}, stockDevices...) {
		if losesDNS(device) && strings.Contains(lost, device+"/name") {
			c.t.Logf("%s gets a rule for DNS", device)
			from := strings.Replace(device, "till-7", "tag:thin", 1) // a rule cannot name an enrolled device
			c.sh("gw1", "gatemesh rule allow --to gateways:udp/53 --from "+from)
		}
		warned := needsFile(device) || losesDNS(device) // the file may have an old search domain
		if warned && strings.Contains(lost, device+"/") && slices.Contains(stockDevices, device) {
			c.t.Logf("%s gets a new file", device)
			c.renew(device)
		}
	}
}

// checkDevices fails the test unless the probes in c.working pass, except for the forbidden probes.
func (c *company) checkDevices(position string, forbidden []string) {
	wanted := slices.DeleteFunc(slices.Clone(c.working), func(probe string) bool {
		return slices.ContainsFunc(forbidden, func(pattern string) bool {
			matches, _ := path.Match(pattern, probe) // a bad pattern excuses nothing
			return matches
		})
	})
	c.await("gw1", "gatemesh cluster sync")
	c.Observe(500 * time.Millisecond) // our client follows; a later loss fails the next step
	var passed []string
	allPass := func() bool {
		passed = c.probe()
		return len(missingFrom(passed, wanted)) == 0
	}
	if !c.Within(recoverLimit, allPass) {
		c.t.Errorf("%s: BROKEN without a warning: %v", position, missingFrom(passed, wanted))
	}
	if gained := missingFrom(c.working, passed); len(gained) > 0 {
		c.t.Log("gained", gained)
	}
	if lost := missingFrom(passed, c.working); len(lost) > 0 {
		c.t.Log("lost", lost)
	}
	c.working = passed
}

// missingFrom returns the elements of want that got lacks.
func missingFrom(got, want []string) []string {
	return slices.DeleteFunc(slices.Clone(want), func(s string) bool { return slices.Contains(got, s) })
}
