//go:build lab

package packaging_test

import (
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/node/lab/labtest"
)

// kubernetes is a kube-apiserver with its etcd, and nothing that would run pods.
type kubernetes struct {
	t    *testing.T
	node *labtest.Node
	env  []string // for kubectl, helm and gatemesh
}

func startKubernetes(t *testing.T, lab *labtest.Lab) *kubernetes {
	dir, node := t.TempDir(), lab.Node("control", labtest.LAN, 90)
	write := func(name string, content []byte) string {
		path := filepath.Join(dir, name)
		if err := os.WriteFile(path, content, 0o600); err != nil {
			t.Fatal(err)
		}
		return path
	}
	signer, err := rsa.GenerateKey(rand.Reader, 2048)
	if err != nil {
		t.Fatal(err)
	}
	key := write("signer.pem", pem.EncodeToMemory(&pem.Block{Type: "RSA PRIVATE KEY", Bytes: x509.MarshalPKCS1PrivateKey(signer)}))
	token := rand.Text()
	node.Start("etcd", nil, "etcd", "--unsafe-no-fsync", "--data-dir", filepath.Join(dir, "etcd"))
	node.Start("kube-apiserver", nil, "kube-apiserver", "--etcd-servers=http://127.0.0.1:2379", "--cert-dir="+dir,
		"--bind-address=127.0.0.1", "--advertise-address="+node.LAN.String(), "--endpoint-reconciler-type=none",
		"--service-cluster-ip-range=10.96.0.0/24", "--token-auth-file="+write("tokens", []byte(token+",admin,1,system:masters\n")),
		"--service-account-key-file="+key, "--service-account-signing-key-file="+key, "--service-account-issuer=https://localhost")
	config := write("config", fmt.Appendf(nil, `{"apiVersion": "v1", "kind": "Config", "current-context": "c",
		"clusters": [{"name": "c", "cluster": {"server": "https://127.0.0.1:6443", "certificate-authority": "apiserver.crt"}}],
		"users": [{"name": "c", "user": {"token": %q}}], "contexts": [{"name": "c", "context": {"cluster": "c", "user": "c"}}]}`, token))
	program := node.Gateway("unused", 0).Program()
	k := &kubernetes{t, node, []string{"HOME=" + dir, "KUBECONFIG=" + config, "PATH=" + filepath.Dir(program) + ":" + os.Getenv("PATH")}}
	lab.Eventually(5*time.Minute, "kube-apiserver is ready", func() bool {
		_, err := k.try("sleep 1; kubectl get --raw /readyz")
		return err == nil
	})
	return k
}

// try runs a shell script at the top of the repository.
func (k *kubernetes) try(script string) (string, error) {
	cmd := k.node.Command(k.t.Context(), "bash", "-eo", "pipefail", "-c", script)
	cmd.Dir, cmd.Env = "..", k.env
	out, err := cmd.CombinedOutput()
	return string(out), err
}

func (k *kubernetes) run(script string) string {
	k.t.Helper()
	out, err := k.try(script)
	if err != nil {
		k.t.Fatalf("%s: %v\n%s", script, err, out)
	}
	return out
}

// get decodes an object of the namespace gatemesh.
func (k *kubernetes) get(object string, v any) {
	k.t.Helper()
	if err := json.Unmarshal([]byte(k.run("kubectl -n gatemesh get -o json "+object)), v); err != nil {
		k.t.Fatalf("decode %s: %v", object, err)
	}
}

// serviceMonitorDefinition stands in for the definition of the Prometheus Operator. It checks no fields.
const serviceMonitorDefinition = `{"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
	"metadata": {"name": "servicemonitors.monitoring.coreos.com"},
	"spec": {"group": "monitoring.coreos.com", "scope": "Namespaced", "names": {"plural": "servicemonitors", "kind": "ServiceMonitor"},
		"versions": [{"name": "v1", "served": true, "storage": true,
			"schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}}}]}}`

// checkValues has the server check the chart with several values, in a namespace that demands Pod Security "restricted".
func (k *kubernetes) checkValues() {
	k.run("kubectl create namespace strict; kubectl label namespace strict pod-security.kubernetes.io/warn=restricted")
	k.run("kubectl create -f - <<<'" + serviceMonitorDefinition + "'; kubectl wait --for condition=established crd --all")
	for values, refusal := range map[string]string{
		"image=i,public=h:1": "",
		"image=i,public=h:1,replicas=1,antiAffinity=required,storage.className=fast,extraArgs={--debug}":               "",
		"image=i,public=h:1,service.type=NodePort,service.nodePort=31820,serviceMonitor.enabled=true,nodeSelector.a=b": "",
		"image=i,hostPort=51820":           "would violate PodSecurity",
		"image=i,public=h:1,dataplane=tun": "would violate PodSecurity",
		"image=i":                          "set public to the HOST:PORT",
		"public=h:1":                       "set image to the image",
		"image=i,public=h:1,replica=2":     "replica",
	} {
		out, err := k.try("helm template -n strict vpn packaging/helm/gatemesh --set '" + values +
			"' | kubectl -n strict create --dry-run=server --warnings-as-errors -f -")
		accepted := strings.Contains(out, "statefulset.apps/vpn-gatemesh created")
		if (err == nil) != (refusal == "") || !strings.Contains(out, refusal) || (!accepted && strings.Contains(refusal, "PodSecurity")) {
			k.t.Errorf("with %s: %v, want %q:\n%s", values, err, refusal, out)
		}
	}
}

// TestChart runs the commands of the page against a real kube-apiserver, and the pods that it describes as processes.
func TestChart(t *testing.T) {
	testenv.SkipUnlessLong(t, "it starts a kube-apiserver")
	testenv.NeedPrograms(t, "etcd", "kube-apiserver", "kubectl", "helm")
	lab, page := labtest.New(t), pageBlocks(t, "In Kubernetes")
	install, use, upgradeAndRemove := page[0], page[1], page[2]
	k := startKubernetes(t, lab)
	k.checkValues()
	k.run(install)
	set := newStatefulSet(t, lab, k)

	var took labtest.Durations
	for range 20 {
		set.replaceVolumes()
		took = append(took, set.startAll())
	}
	t.Logf("%d simultaneous starts made one cluster each: %v", len(took), took)

	file := set.exec(use)
	conf, err := labtest.ParseConfig(file)
	if err != nil || conf.Peers[0].Endpoint != "vpn.example.org:51820" {
		t.Fatalf("the device's file: %v, endpoints %+v", err, conf.Peers)
	}
	server, client := lab.Node("server", labtest.Internet, 22), lab.Client("laptop", conf.WithoutSpares().Toward(set.pods[0].Public()))
	echo := netip.AddrPortFrom(server.Addr, labtest.EchoPort)
	server.Echo(echo)
	client.Up()
	reaches := func() bool {
		_, err := client.Ask(echo, time.Second)
		return err == nil
	}
	lab.Eventually(podLimit, "the device reaches a server", reaches)

	set.moveAll()
	set.startAll()
	if devices := set.pods[2].Devices(); len(devices) != 1 {
		t.Errorf("after all pods have moved to new addresses there are %d devices, want 1", len(devices))
	}

	k.run(upgradeAndRemove)
	if left := k.run("kubectl -n gatemesh get -o name statefulsets,services,poddisruptionbudgets,secrets"); left != "secret/gatemesh-key\n" {
		t.Errorf("after uninstalling: %s", left)
	}
}
