//go:build lab

package lab_test

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/lab/labtest"
	"gatemesh/vpn/client"
)

// drill runs the commands of a manual in one directory.
type drill struct {
	t       *testing.T
	lab     *labtest.Lab
	manual  string
	dir     string
	program string
}

// try runs command lines in a shell, and answers a question with yes. The manual must have each line. The replacer fills in its examples.
func (d *drill) try(on *labtest.Node, env string, fill *strings.Replacer, lines ...string) (string, error) {
	d.t.Helper()
	script := fmt.Sprintf("cd %s; gatemesh() { %s %s \"$@\"; }", d.dir, env, d.program)
	for _, line := range lines {
		if !strings.Contains(d.manual, " "+line+"\n") {
			d.t.Fatalf("the manual lacks the line %q", line)
		}
		script += "\n" + fill.Replace(line)
	}
	return on.Try("yes\n", "sh", "-ec", script)
}

// at is try for a line that runs at a gateway. The examples are pairs of an old and a new text.
func (d *drill) at(g *labtest.Gateway, line string, examples ...string) (string, error) {
	d.t.Helper()
	return d.try(g.Node, "GATEMESH_SOCKET="+g.Socket(), strings.NewReplacer(examples...), line)
}

func (d *drill) must(output string, err error) string {
	d.t.Helper()
	if err != nil {
		d.t.Fatal(err)
	}
	return output
}

// drillClient is a process of `gatemesh connect` that offers a proxy.
type drillClient struct {
	*drill
	node    *labtest.Node
	number  int
	process *labtest.Process
}

func (c *drillClient) state() string { return filepath.Join(c.dir, strconv.Itoa(c.number)) }

func (c *drillClient) start(keyOrFile ...string) {
	args := []string{c.program, "connect", "--state", c.state(), "--proxy", strconv.Itoa(1080 + c.number)}
	c.process = c.node.Start(fmt.Sprint("connect", c.number), nil, append(args, keyOrFile...)...)
}

// connectedKey returns the cluster key that the client uses, or "" unless its gateway answers a ping.
func (c *drillClient) connectedKey() string {
	_, statusErr := c.node.Try("", c.program, "connect", "status", "--state", c.state())
	text, _ := os.ReadFile(filepath.Join(c.state(), "client.json"))
	var s client.State
	if statusErr != nil || json.Unmarshal(text, &s) != nil {
		return ""
	}
	key, _ := s.WorkingKey.MarshalText()
	return string(key)
}

// startClients starts n clients. Every second client enrols itself, and the others have files.
func (d *drill) startClients(g *labtest.Gateway, n int) (clients []*drillClient) {
	enrolKey := strings.TrimSpace(g.CLI("enrol-key", "create", "--uses", strconv.Itoa(n)))
	for i := range n {
		c := &drillClient{drill: d, node: d.lab.Node(fmt.Sprint("kiosk", i), labtest.Internet, 100+i), number: i}
		clients = append(clients, c)
		if i%2 == 0 {
			c.start(enrolKey)
			continue
		}
		file := c.state() + ".conf"
		d.must("", os.WriteFile(file, []byte(g.CLI("device", "add", fmt.Sprint("till", i))), 0o600))
		c.start(file)
	}
	return clients
}

// awaitKey waits until the clients are connected under the gateway's current WireGuard key.
func (d *drill) awaitKey(g *labtest.Gateway, what string, clients []*drillClient) {
	d.t.Helper()
	var ring api.KeyRing
	g.JSON(&ring, "key", "status")
	left := slices.Clone(clients)
	took := d.lab.Eventually(recoverLimit, what, func() bool {
		left = slices.DeleteFunc(left, func(c *drillClient) bool { return c.connectedKey() == ring.WireGuard[0].PublicKey })
		return len(left) == 0
	})
	d.t.Logf("%s: %d after %v", what, len(clients), labtest.Round(took))
}

// TestLabTheftDrill follows docs/recovery.md: it takes the signing key offline, loses a gateway, evicts it, and retires
// the old WireGuard key. Twenty clients of ours follow by themselves, five of which were off. Only the stock devices
// are listed for new files.
func TestLabTheftDrill(t *testing.T) {
	const n, off = 20, 5
	lab := newLab(t)
	gws := threeGateways(t, lab)
	laptop := lab.Node("laptop", labtest.Internet, 99)
	first, other, lost := gws[0], gws[1], gws[2]
	d := &drill{t: t, lab: lab, dir: t.TempDir(), program: first.Program()}
	page, err := os.ReadFile("../../docs/recovery.md")
	d.manual = d.must(string(page), err)
	since := time.Now().Add(time.Second).Truncate(time.Second)
	atLaptop := func(line string) (string, error) {
		const login = "export GATEMESH_SERVER=https://vpn.example.org:7443 GATEMESH_API_TOKEN=$(cat admin.token) GATEMESH_TRUST=file:ca.pem"
		fill := strings.NewReplacer("vpn.example.org", first.Addr.String(), "TIME", since.Format(time.RFC3339), "NAME", lost.Name)
		return d.try(laptop, "", fill, login, line)
	}

	// The signing key goes offline.
	d.must(d.at(first, "gatemesh api-token create laptop --role admin >admin.token"))
	d.must(d.at(first, "gatemesh cluster certificate >ca.pem"))
	d.must(atLaptop("gatemesh key rotate signing --out signing.key --spare spare.key"))

	// The devices connect, and some clients are switched off.
	var stock []*labtest.Client
	for _, name := range []string{"phone", "printer"} {
		file := first.CLI("device", "add", name)
		conf, err := labtest.ParseConfig(file)
		d.must("", err)
		d.must("", os.WriteFile(filepath.Join(d.dir, name+".conf"), []byte(file), 0o600))
		stock = append(stock, lab.Client(name, conf))
	}
	connect(t, lab, stock)
	clients := d.startClients(lost, n) // so the files name the lost gateway
	d.awaitKey(first, "the clients connect", clients)
	lab.Observe(2 * time.Second)
	for _, c := range clients[:off] {
		c.process.Stop()
	}

	// A gateway is lost and evicted.
	lost.Kill()
	_, err = atLaptop("gatemesh gateway evict --since TIME NAME")
	lab.Must(err != nil && strings.Contains(err.Error(), "signing key is offline"), "an eviction without the signing key is refused: %v", err)
	t.Log(d.must(atLaptop("gatemesh gateway evict --signing-key file:signing.key --since TIME NAME")))
	listed := func(want int) bool {
		var all []api.Eviction
		other.JSON(&all, "gateway", "evicted")
		return len(all) == 1 && len(all[0].Files) == want
	}
	d.awaitKey(first, "the running clients use the new key", clients[off:])
	lab.Eventually(recoverLimit, "the stock devices and the clients that are off are listed", func() bool { return listed(len(stock) + off) })
	for _, c := range clients[:off] {
		c.start()
	}
	d.awaitKey(first, "the clients that were off use the new key", clients[:off])
	lab.Eventually(recoverLimit, "only the stock devices are listed", func() bool { return listed(len(stock)) })
	report := d.must(d.at(other, "gatemesh gateway evicted"))
	lab.Must(strings.Contains(report, "load it on the device:\n  phone, printer\n"), "the report names the stock devices:\n%s", report)
	_, err = d.at(other, "gatemesh key retire wireguard")
	lab.Must(err != nil, "the old key stays while the stock devices need it: %v", err)

	// The stock devices get new files, and the old key is retired.
	for _, c := range stock {
		d.must(d.at(other, "gatemesh device file laptop --update laptop.conf", "laptop", c.Name))
		file, err := os.ReadFile(filepath.Join(d.dir, c.Name+".conf"))
		conf, err := labtest.ParseConfig(d.must(string(file), err))
		d.must("", err)
		c.Configure(conf)
	}
	stockConnected := func() bool {
		return !slices.ContainsFunc(stock, func(c *labtest.Client) bool { return !answersPing(c.Node, inner.String()) })
	}
	lab.Eventually(recoverLimit, "no device is listed", func() bool { return stockConnected() && listed(0) })
	d.must(d.at(other, "gatemesh key retire wireguard"))
	lab.Observe(2 * time.Second)
	d.awaitKey(first, "all clients are connected without the old key", clients)
	lab.Eventually(recoverLimit, "the stock devices are connected without the old key", stockConnected)
}
