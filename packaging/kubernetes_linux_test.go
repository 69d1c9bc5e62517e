//go:build lab

package packaging_test

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/node/lab/labtest"
)

const pageURL = "https://admin.example.org"

// behindGateways is the address of the server that devices use.
var behindGateways = netip.MustParseAddr("172.16.0.1")

// A chartSetup says how an installation differs from the page's example.
type chartSetup struct {
	dataplane         string
	hostPort, ingress bool
	remove            bool // config.mode is remove, not the default
}

// A helmRelease is the chart on real kubelets, with an administrator and devices outside. Nothing uses `kubectl exec`.
type helmRelease struct {
	*kubernetes
	chartSetup
	nodes   []*kubelet
	values  string // of the first revision
	outside *labtest.Node
	devices []*labtest.Client
	server  *labtest.ConnectionServer
}

// TestKubernetes follows the page on real kubelets, and reports what devices notice of each disruption.
func TestKubernetes(t *testing.T) {
	testenv.SkipUnlessLong(t, "it starts Kubernetes")
	testenv.NeedRoot(t)
	cgroups := needKubelets(t)
	before := hostSettings(t)
	for name, setup := range map[string]chartSetup{
		"userspace": {dataplane: "userspace"},
		"tun":       {dataplane: "tun", ingress: true, remove: true},
		"hostPort":  {dataplane: "userspace", hostPort: true, remove: true},
	} {
		t.Run(name, func(t *testing.T) {
			k := startKubernetes(t, labtest.New(t))
			r := &helmRelease{kubernetes: k, chartSetup: setup, nodes: k.startNodes(cgroups)}
			defer r.logPods()
			r.install()
			r.logIn()
			r.invite()
			r.connectDevices()
			r.losePodAndNode()
			r.changeRevisions()
		})
	}
	if after := hostSettings(t); after != before {
		t.Errorf("the test has changed the host's settings from:\n%s\nto:\n%s", before, after)
	}
}

func (r *helmRelease) logPods() {
	if r.t.Failed() {
		out, _ := r.try(`kubectl -n gatemesh get pods,events -o wide
			kubectl -n gatemesh logs -l app.kubernetes.io/instance --all-containers --ignore-errors --prefix --tail 40`)
		r.t.Log(out)
	}
}

func (r *helmRelease) install() {
	page := sectionBlocks(r.t, "Install the chart", 2)
	r.values = "dataplane: " + r.dataplane + "\n" + page[0]
	if r.remove {
		r.values = mustReplace(r.t, r.values, "config:", "config:\n  mode: remove")
	}
	if r.hostPort {
		r.values = mustReplace(r.t, r.values, "public: vpn.example.org:51820", "hostPort: 51820")
		r.values = mustReplace(r.t, r.values, "health-checked", "absent")
	} else {
		r.balance("gatemesh", deviceBalancer, r.nodes)
	}
	if r.ingress {
		r.values = mustReplace(r.t, r.values, "service: { type: LoadBalancer }", "ingress: { enabled: true }")
		r.serveIngresses()
	} else {
		r.balance("gatemesh-page", pageBalancer, r.nodes)
	}
	r.write("values.yaml", []byte(r.values))
	r.run(`openssl rand -hex 16 >anna.password
		openssl req -x509 -newkey rsa:2048 -noenc -days 90 -out tls.crt -keyout tls.key -subj /CN=page \
			-addext subjectAltName=DNS:admin.example.org`)
	began := time.Now()
	r.t.Logf("%s\ninstalled in %v", r.run(page[1]), labtest.Round(time.Since(began)))
}

// outsideShell begins the scripts of the machine outside, which trusts only the certificate in the Secret.
const outsideShell = `set -eo pipefail; cd; mount --bind hosts /etc/hosts
	admin() { gatemesh --server ` + pageURL + ` --api-token file:token --trust file:tls.crt "$@"; }
	post() { curl -sS --fail-with-body -m 60 --cacert tls.crt -b $1 -c $1 --json @- ` + pageURL + `/api/v1/$2; }
`

func (r *helmRelease) outsideCommand(script string) []string {
	return slices.Concat([]string{"env"}, r.env, []string{"unshare", "--mount", "bash", "-c", outsideShell + script})
}

// runOutside runs a script on the machine outside, and returns its standard output.
func (r *helmRelease) runOutside(script string) string {
	r.t.Helper()
	return strings.TrimSpace(r.outside.Run(r.outsideCommand(script)...))
}

// awaitOutside repeats a script until it succeeds.
func (r *helmRelease) awaitOutside(script string) {
	r.t.Helper()
	succeeds := func() bool {
		_, err := r.outside.Try("", r.outsideCommand("sleep 1; "+script)...)
		return err == nil
	}
	if !r.lab.Within(3*time.Minute, succeeds) {
		r.runOutside(script)
	}
}

// route connects a machine on the internet to Kubernetes. Like a NAT router, its firewall admits only replies.
func (r *helmRelease) route(n *labtest.Node) {
	n.Run("ip", "route", "replace", "default", "via", r.node.Addr.String())
	n.Run("ip", "route", "add", "unreachable", "10.0.0.0/8") // pods and Services
	n.Run("iptables", "-A", "INPUT", "-i", "eth0", "-m", "conntrack", "--ctstate", "NEW", "-j", "DROP")
}

// logIn creates an API token with the password from the Secret.
func (r *helmRelease) logIn() {
	r.outside = r.lab.Node("outside", labtest.Internet, 40)
	r.route(r.outside)
	r.awaitOutside("curl -fsS -m 5 --cacert tls.crt " + pageURL)
	r.runOutside(`printf '{"name": "anna", "password": "%s"}' $(<anna.password) | post anna login
		post anna api-tokens <<<'{"name": "lab", "role": "admin"}' | jq -er .token >token`)
	r.awaitGateways(`.dataplane == "` + r.dataplane + `" and .admin == "` + pageURL + `"`)
}

// awaitGateways waits until the cluster has three gateways, which all serve and meet a condition in jq.
func (r *helmRelease) awaitGateways(condition string) {
	r.t.Helper()
	r.awaitOutside(`admin gateway list --json |
		jq -e 'debug | length == 3 and all(.state == "alive" and .serving and ` + condition + `)'`)
}

// invite has a guest add a device.
func (r *helmRelease) invite() {
	origin, code, _ := strings.Cut(r.runOutside("admin device invite guest"), "/#/invite/")
	r.lab.Must(origin == pageURL, "an invitation leads to %s: %s", pageURL, origin)
	r.write("invitation", fmt.Appendf(nil, `{"code": %q}`, code))
	r.runOutside(`post guest login/code <invitation
		printf '{"name": "guest", "public_key": "%s"}' $(wg genkey | wg pubkey) | post guest me/devices`)
}

// connectDevices enrols our own client, and connects six stock clients.
func (r *helmRelease) connectDevices() {
	r.runOutside("admin enrol-key create >enrol.key")
	r.outside.Start("client", nil,
		r.outsideCommand("exec gatemesh connect --state client --proxy 1080 file:enrol.key")...)
	r.run(fmt.Sprintf("ip address add %v dev lo", behindGateways))
	r.server = r.node.ServeConnections()
	for i := range 6 {
		name := fmt.Sprint("laptop", i)
		file := r.runOutside(fmt.Sprintf("admin device add %s --allowed-ips %v/32", name, behindGateways))
		conf, err := labtest.ParseConfig(strings.ReplaceAll(file, "vpn.example.org", deviceBalancer))
		if err != nil {
			r.t.Fatal(err)
		}
		device := r.lab.Client(name, conf)
		r.route(device.Node)
		device.Up()
		r.devices = append(r.devices, device)
	}
	r.awaitDevices()
	r.t.Log(r.runOutside("admin doctor"))
}

// awaitDevices waits until each device reaches the server's machine. Our own client asks the API server there.
func (r *helmRelease) awaitDevices() {
	r.t.Helper()
	for _, device := range r.devices {
		r.lab.Eventually(4*time.Minute, device.Name+" reaches the server", func() bool {
			_, err := device.PingOnce(behindGateways, time.Second)
			return err == nil
		})
	}
	r.awaitOutside(fmt.Sprintf("curl -ksS -m 5 --socks5 127.0.0.1:1080 https://%v:6443", behindGateways))
}

// entry returns the node at which the first device's packets arrive. Behind the balancer, all packets arrive there.
func (r *helmRelease) entry() *kubelet {
	route := strings.Fields(r.run("ip route get " + r.devices[0].Endpoint().Addr().String()))
	i := slices.IndexFunc(r.nodes, func(n *kubelet) bool { return slices.Contains(route, n.LAN.String()) })
	if i < 0 {
		r.t.Fatalf("the route %v leads to no node", route)
	}
	return r.nodes[i]
}

// settle waits until all pods serve.
func (r *helmRelease) settle() {
	r.t.Helper()
	r.awaitGateways("true")
	r.await("kubectl -n gatemesh wait --for 'jsonpath={.status.availableReplicas}=3' statefulset/gatemesh")
}

// disrupt runs an event that ends the pods of the given nodes, while each device pings and has two TCP connections.
func (r *helmRelease) disrupt(name string, ended []*kubelet, target time.Duration, event func()) {
	r.lab.Observe(30 * time.Second) // until a keepalive has opened each device's firewall to its backup gateways
	var pings []*labtest.Ping
	var connections []*labtest.Connection
	for _, device := range r.devices {
		pings = append(pings, device.Ping(behindGateways, 100*time.Millisecond))
		for _, pattern := range []labtest.Pattern{labtest.Busy, labtest.Idle} {
			c, err := r.server.Open(device.Node, behindGateways, pattern, time.Minute)
			if err != nil {
				r.t.Fatal(err)
			}
			defer c.Close()
			connections = append(connections, c)
		}
	}
	r.lab.Observe(time.Second)
	began := time.Now()
	event()
	r.awaitDevices()
	took := time.Since(began)
	outcomes := r.checkConnections(connections, ended)
	var gaps labtest.Durations
	for _, ping := range pings {
		gap, _ := ping.Stop().Gap(began, time.Now()) // awaitDevices has seen the device return
		gaps = append(gaps, gap)
	}
	r.lab.Report(gaps.P(1) <= target, "%s (%v): longest gap %v, target %v; %s",
		name, labtest.Round(took), labtest.Round(gaps.P(1)), target, outcomes)
}

// checkConnections requires a reset of the connections that left at the given nodes, and that the others work.
func (r *helmRelease) checkConnections(connections []*labtest.Connection, ended []*kubelet) (summary string) {
	count := map[string]int{}
	for i, outcome := range labtest.Check(connections, time.Minute) {
		exit := connections[i].Source
		want := ""
		if slices.ContainsFunc(ended, func(n *kubelet) bool { return n.LAN == exit }) {
			want = "reset"
		}
		if outcome.Lost != want {
			r.t.Errorf("%s, which left at %v: lost by %q, want %q", outcome.Name, exit, outcome.Lost, want)
		}
		count[outcome.Lost]++
	}
	return fmt.Sprintf("of %d TCP connections %d work, %d are reset", len(connections), count[""], count["reset"])
}

func (r *helmRelease) losePodAndNode() {
	r.runOutside("admin cluster set own-devices 7") // an apply of the file would undo this
	node := r.entry()
	r.disrupt("delete a pod", []*kubelet{node}, time.Second, func() {
		r.run("kubectl -n gatemesh delete " + r.podOn(node))
		r.settle()
	})
	node = r.entry()
	r.disrupt("lose a node", []*kubelet{node}, 5*time.Second, func() { r.crash(node, r.nodes) })
	r.awaitOwnDevices("7")
	r.disrupt("the node returns", nil, time.Second, func() {
		r.boot(node)
		r.settle()
	})
	r.awaitOwnDevices("7")
}

// awaitOwnDevices waits until the setting own-devices has a value.
func (r *helmRelease) awaitOwnDevices(value string) {
	r.t.Helper()
	r.awaitOutside("admin config export | grep -x 'own-devices = " + value + "'")
}

// changeRevisions upgrades to another image, flag and file, rolls back, tries an invalid file, and uninstalls.
func (r *helmRelease) changeRevisions() {
	page := sectionBlocks(r.t, "Upgrade and roll back", 3)
	upgrade, rollBack, uninstall := page[0], page[1], page[2]
	next := mustReplace(r.t, r.values, "gatemesh:1", "gatemesh:2\nextraArgs: [--capacity=77]")
	next = mustReplace(r.t, next, "[settings]", "[settings]\n    own-devices = 9")
	r.write("values.yaml", []byte(next))
	r.disrupt("upgrade", r.nodes, time.Second, func() { r.run(upgrade) })
	r.awaitGateways(".capacity == 77")
	r.awaitOwnDevices("9")

	r.disrupt("roll back", r.nodes, time.Second, func() { r.run(rollBack) })
	r.awaitGateways(".capacity == 1024")
	if r.remove {
		r.awaitOwnDevices("5")
	} else {
		r.awaitOwnDevices("9")
	}

	r.write("values.yaml", []byte(mustReplace(r.t, r.values, "load-balancer =", "load-balanser =")))
	out, err := r.try(upgrade)
	r.lab.Must(err != nil && strings.Contains(out, "unknown key"), "an invalid file fails the upgrade: %s", out)
	r.run(`kubectl -n gatemesh logs job/gatemesh-config | grep 'unknown key "load-balanser"'`)

	r.run(uninstall)
	left := r.run("kubectl -n gatemesh get -o name statefulsets,services,ingresses,secrets")
	r.lab.Must(left == "secret/gatemesh-key\nsecret/gatemesh-secrets\nsecret/gatemesh-tls\n", "uninstalling leaves only the three Secrets: %q", left)
}
