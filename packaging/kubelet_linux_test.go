//go:build lab

package packaging_test

import (
	"crypto/rand"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"gatemesh/internal/testenv"
	"gatemesh/node/lab/labtest"
)

// Addresses of the load balancers, and the names that lead there.
const (
	deviceBalancer = "203.0.113.10"
	pageBalancer   = "203.0.113.11"
	publicHosts    = deviceBalancer + " vpn.example.org\n" + pageBalancer + " admin.example.org\n"
)

// A kubelet is a node of Kubernetes, with containerd and kube-proxy; see testdata/kubelet.sh.
type kubelet struct {
	*labtest.Node
	args    []string
	process *labtest.Process
}

// needKubelets skips the test if this host cannot confine kubelets. It returns the cgroups of this process.
func needKubelets(t *testing.T) (cgroups []string) {
	skip := func(lacks string) { t.Skip("this host cannot run kubelets: it lacks " + lacks) }
	own, _ := os.ReadFile("/proc/self/cgroup") // without the file, no controller is found
	for _, controller := range []string{"cpu", "cpuacct", "cpuset", "memory", "devices", "freezer", "blkio", "pids"} {
		match := regexp.MustCompile(`(?m)^\d+:` + controller + `:(.*)$`).FindSubmatch(own)
		if match == nil {
			skip("a separate hierarchy of cgroup v1 for " + controller)
		}
		dir := filepath.Join("/sys/fs/cgroup", controller, string(match[1]))
		if unix.Access(dir, unix.W_OK) != nil {
			skip("write access to " + dir)
		}
		cgroups = append(cgroups, dir)
	}
	for _, path := range []string{"/proc/sys/net/bridge", "/dev/kmsg"} {
		if _, err := os.Stat(path); err != nil {
			skip(path)
		}
	}
	testenv.NeedPrograms(t, "etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubelet",
		"kube-proxy", "kubectl", "helm", "coredns", "containerd", "runc", "host-local", "buildah", "catatonit",
		"traefik", "curl", "jq", "openssl", "iptables", "conntrack")
	return cgroups
}

// buildImages builds the Dockerfile as release.sh does, in two versions, and an image for the pods' sandboxes.
func (k *kubernetes) buildImages() {
	writeBuildStage(k.t, k.dir)
	k.write("policy.json", []byte(`{"default": [{"type": "insecureAcceptAnything"}]}`))
	k.write("Pausefile", []byte("FROM scratch\nCOPY catatonit /\nENTRYPOINT [\"/catatonit\", \"-P\"]\n"))
	bashIn(k.t, "..", `dir=$1
		build() {
			buildah --root "$dir/storage" --runroot "$dir/run" --storage-driver vfs build --quiet --isolation chroot \
				--signature-policy "$dir/policy.json" --format docker --label "version=$2" \
				--tag "docker-archive:$dir/$1$2.tar:registry.example.org/$1:$2" "${@:3}" "$dir/stage"
		}
		for version in 1 2; do build gatemesh $version --file Dockerfile --build-context build="$dir/stage"; done
		cp "$(command -v catatonit)" "$dir/stage"
		build pause 1 --file "$dir/Pausefile"`, k.dir)
}

// localVolume is a PersistentVolume, given a node's name and a directory. A hostPath would ignore fsGroup.
const localVolume = `
apiVersion: v1
kind: PersistentVolume
metadata: {name: %[1]s}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteOnce]
  local: {path: %[2]s}
  nodeAffinity:
    required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [%[1]s]}]}]}
`

const corefile = `cluster.local {
	kubernetes {
		kubeconfig {$KUBECONFIG}
	}
}
. {
	hosts {$HOME}/hosts
}
`

// startNodes starts the rest of the control plane, and three nodes on the LAN with a volume each. The nodes run below
// the given cgroups. The API server's machine is their router and name server.
func (k *kubernetes) startNodes(cgroups []string) (nodes []*kubelet) {
	k.buildImages()
	k.write("hosts", []byte(publicHosts))
	flags := []string{"--kubeconfig=" + filepath.Join(k.dir, "config"), "--leader-elect=false", "--secure-port=0"}
	k.node.Start("scheduler", nil, append([]string{"kube-scheduler"}, flags...)...)
	k.node.Start("controllers", nil,
		append([]string{"kube-controller-manager", "--flex-volume-plugin-dir=" + k.t.TempDir()}, flags...)...)
	k.node.Start("coredns", k.env, "coredns", "-conf", k.write("Corefile", []byte(corefile)))
	k.run("sysctl -w net.ipv4.ip_forward=1")
	machines := []*labtest.Node{k.node}
	for n := 1; n <= 3; n++ {
		node := &kubelet{Node: k.lab.Node(fmt.Sprint("node", n), labtest.LAN, n)}
		node.args = append([]string{"bash", "testdata/kubelet.sh", fmt.Sprint(n), k.dir}, k.childCgroups(cgroups)...)
		node.Run("ip", "route", "add", "default", "via", k.node.LAN.String())
		k.run("kubectl create -f " + k.write("volume", fmt.Appendf(nil, localVolume, node.Name, k.t.TempDir())))
		nodes = append(nodes, node)
		machines = append(machines, node.Node)
	}
	for i, node := range nodes {
		for _, other := range machines {
			if other != node.Node {
				other.Run("ip", "route", "add", fmt.Sprintf("10.244.%d.0/24", i+1), "via", node.LAN.String())
			}
		}
		k.boot(node)
	}
	k.await("kubectl wait --for condition=Ready node/node{1,2,3}")
	return nodes
}

// childCgroups creates a child of each cgroup. The children and their descendants are removed when the test ends.
func (k *kubernetes) childCgroups(parents []string) (children []string) {
	name := "gatemesh-lab-" + rand.Text()
	for _, parent := range parents {
		child := filepath.Join(parent, name)
		bashIn(k.t, parent, `mkdir "$1"; for f in cpuset.{cpus,mems}; do [ ! -e $f ] || cat $f >"$1/$f"; done`, child)
		k.t.Cleanup(func() {
			k.lab.Eventually(time.Minute, "remove "+child, func() bool {
				return exec.Command("find", child, "-type", "d", "-delete").Run() == nil
			})
		})
		children = append(children, child)
	}
	return children
}

// boot starts a node, also after a crash.
func (k *kubernetes) boot(node *kubelet) {
	k.lab.Heal()
	env := slices.Concat(k.env, []string{"ADDRESS=" + node.LAN.String(), "CONTROL=" + k.node.LAN.String()})
	node.process = node.Start("kubelet", env, node.args...)
}

// crash ends one of the nodes as a power failure does: no other machine receives a last packet.
func (k *kubernetes) crash(node *kubelet, nodes []*kubelet) {
	others := []*labtest.Node{k.node}
	for _, other := range nodes {
		others = append(others, other.Node)
	}
	k.lab.Cut([]*labtest.Node{node.Node}, others)
	node.process.Kill()
}

// balance gives a Service of the type LoadBalancer an address, as soon as the Service exists.
func (k *kubernetes) balance(service, address string, nodes []*kubelet) {
	args := []string{"bash", "testdata/balancer.sh", service, address}
	for _, node := range nodes {
		args = append(args, node.LAN.String())
	}
	k.node.Start("balancer-"+service, k.env, args...)
}

// serveIngresses starts Traefik at the page's address.
func (k *kubernetes) serveIngresses() {
	k.run("ip address add " + pageBalancer + " dev lo")
	k.node.Start("traefik", k.env, "traefik", "--providers.kubernetesingress", "--global.checknewversion=false",
		"--entrypoints.https.address="+pageBalancer+":443", "--entrypoints.https.http.tls",
		"--serverstransport.insecureskipverify", "--serverstransport.forwardingtimeouts.dialtimeout=2s")
}

// podOn returns the name of the gateway's pod on a node.
func (k *kubernetes) podOn(node *kubelet) string {
	return strings.TrimSpace(k.run("kubectl -n gatemesh get pods -o name -l app.kubernetes.io/name=gatemesh " +
		"--field-selector spec.nodeName=" + node.Name))
}

// hostSettings returns the settings of this host that a kubelet or kube-proxy would change.
func hostSettings(t *testing.T) string {
	return bashIn(t, "/proc/sys", `grep -r . vm/{overcommit_memory,panic_on_oom} kernel/{panic,panic_on_oops,keys} \
		net/bridge net/ipv4/{ip_forward,conf/all}; nft --stateless list ruleset`)
}
