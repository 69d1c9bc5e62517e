//go:build lab

package packaging_test

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/miekg/dns"
	"golang.org/x/sync/errgroup"

	"gatemesh/node/lab/labtest"
)

const podLimit = 90 * time.Second

// podSpec is what a kubelet would read of the chart's pods.
type podSpec struct {
	SecurityContext struct {
		RunAsUser, FSGroup int
		Sysctls            []struct{ Name, Value string }
	}
	Containers []struct {
		Args []string
		Env  []struct {
			Name, Value string
			ValueFrom   struct {
				FieldRef     struct{ FieldPath string }
				SecretKeyRef struct{ Name, Key string }
			}
		}
		Ports []struct {
			Name          string
			ContainerPort uint16
		}
		LivenessProbe, ReadinessProbe struct{ HTTPGet struct{ Path, Port string } }
		VolumeMounts                  []struct{ MountPath string }
	}
}

// statefulSet plays the kubelet and the cluster's name server for the StatefulSet of the chart.
type statefulSet struct {
	t        *testing.T
	lab      *labtest.Lab
	spec     podSpec
	secrets  map[string]map[string][]byte
	resolver string // the pods' resolv.conf
	pods     []*labtest.Gateway

	mu        sync.Mutex
	published []netip.Addr // under the name of the headless Service
}

func newStatefulSet(t *testing.T, lab *labtest.Lab, k *kubernetes) *statefulSet {
	var object struct {
		Spec struct {
			Replicas    int
			ServiceName string
			Template    struct{ Spec podSpec }
		}
	}
	k.get("statefulset/gatemesh", &object)
	var service struct {
		Spec struct {
			ClusterIP                string
			PublishNotReadyAddresses bool
		}
	}
	k.get("service/"+object.Spec.ServiceName, &service)
	if service.Spec.ClusterIP != "None" || !service.Spec.PublishNotReadyAddresses {
		t.Fatalf("the Service would not list pods that are starting: %+v", service.Spec)
	}
	var secret struct{ Data map[string][]byte }
	k.get("secret/gatemesh-key", &secret)
	s := &statefulSet{
		t:       t,
		lab:     lab,
		spec:    object.Spec.Template.Spec,
		secrets: map[string]map[string][]byte{"gatemesh-key": secret.Data},
	}
	s.serveNames(object.Spec.ServiceName + ".gatemesh.svc.cluster.local.")
	for i := range object.Spec.Replicas {
		name := fmt.Sprint("gatemesh-", i)
		pod := lab.Node(name, labtest.Internet, i+1).Gateway(name, s.spec.SecurityContext.RunAsUser)
		pod.Data = filepath.Join(pod.Data, s.pathInVolume(s.environment(pod)["GATEMESH_DATA"]))
		for _, sysctl := range s.spec.SecurityContext.Sysctls {
			s.must(pod.Sysctl(strings.ReplaceAll(sysctl.Name, ".", "/"), sysctl.Value))
		}
		s.pods = append(s.pods, pod)
	}
	return s
}

func (s *statefulSet) must(err error) {
	s.t.Helper()
	if err != nil {
		s.t.Fatal(err)
	}
}

func (s *statefulSet) pathInVolume(path string) string {
	rest, ok := strings.CutPrefix(path, s.spec.Containers[0].VolumeMounts[0].MountPath+"/")
	if !ok {
		s.t.Fatalf("%s is not in the volume", path)
	}
	return rest
}

// serveNames answers for the headless Service and for the public name.
func (s *statefulSet) serveNames(service string) {
	node := s.lab.Node("dns", labtest.Internet, 21)
	s.resolver = filepath.Join(s.t.TempDir(), "resolv.conf")
	const search = "search gatemesh.svc.cluster.local svc.cluster.local cluster.local\noptions ndots:5\n"
	s.must(os.WriteFile(s.resolver, []byte(search+"nameserver "+node.Addr.String()+"\n"), 0o644))
	server := &dns.Server{PacketConn: node.ListenUDP(netip.AddrPortFrom(node.Addr, 53))}
	server.Handler = dns.HandlerFunc(func(w dns.ResponseWriter, query *dns.Msg) {
		s.mu.Lock()
		defer s.mu.Unlock()
		question := query.Question[0]
		reply := new(dns.Msg).SetReply(query)
		reply.RecursionAvailable = true
		addresses := map[string][]netip.Addr{service: s.published, "vpn.example.org.": {netip.MustParseAddr("192.0.2.200")}}[question.Name]
		if len(addresses) == 0 {
			reply.Rcode = dns.RcodeNameError
		}
		for _, a := range addresses {
			if question.Qtype == dns.TypeA {
				header := dns.RR_Header{Name: question.Name, Rrtype: dns.TypeA, Class: dns.ClassINET}
				reply.Answer = append(reply.Answer, &dns.A{Hdr: header, A: net.IP(a.AsSlice())})
			}
		}
		_ = w.WriteMsg(reply) // the resolver asks again
	})
	var g errgroup.Group
	g.Go(server.ActivateAndServe)
	s.t.Cleanup(func() { _, _ = server.Shutdown(), g.Wait() })
}

func (s *statefulSet) publish(addresses []netip.Addr) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.published = slices.Clone(addresses)
}

// environment returns the variables of a pod's container, with the values of fields and Secrets filled in.
func (s *statefulSet) environment(pod *labtest.Gateway) map[string]string {
	env := map[string]string{}
	for _, e := range s.spec.Containers[0].Env {
		field := map[string]string{"metadata.name": pod.Name, "status.hostIP": pod.Addr.String()}[e.ValueFrom.FieldRef.FieldPath]
		env[e.Name] = e.Value + field + string(s.secrets[e.ValueFrom.SecretKeyRef.Name][e.ValueFrom.SecretKeyRef.Key])
	}
	return env
}

func (s *statefulSet) killAll() {
	for _, pod := range s.pods {
		if pod.Process != nil {
			pod.Kill()
		}
	}
	s.publish(nil)
}

// replaceVolumes kills the pods and gives them empty volumes, with the owner and mode that the kubelet sets for fsGroup.
func (s *statefulSet) replaceVolumes() {
	s.killAll()
	for _, pod := range s.pods {
		volume := filepath.Dir(pod.Data)
		s.must(errors.Join(os.RemoveAll(pod.Data), os.Chown(volume, 0, s.spec.SecurityContext.FSGroup), os.Chmod(volume, os.ModeSetgid|0o775)))
	}
}

// moveAll kills the pods and gives them new addresses.
func (s *statefulSet) moveAll() {
	s.killAll()
	for _, pod := range s.pods {
		a := pod.Addr.As4()
		a[3] += 10
		pod.Readdress(netip.PrefixFrom(netip.AddrFrom4(a), 24))
	}
}

func (s *statefulSet) start(pod *labtest.Gateway) {
	variables := s.environment(pod)
	args := slices.Clone(s.spec.Containers[0].Args)
	variables["GATEMESH_DATA"] = pod.Data
	var env []string
	for name, value := range variables {
		env = append(env, name+"="+value)
		for i := range args {
			args[i] = strings.ReplaceAll(args[i], "$("+name+")", value)
		}
	}
	user := fmt.Sprint(s.spec.SecurityContext.RunAsUser)
	pod.Process = pod.Node.Start("gatemesh", env, slices.Concat([]string{
		"unshare", "--mount", "sh", "-ec", `mount --bind "$0" /etc/resolv.conf; exec "$@"`, s.resolver,
		"setpriv", "--reuid", user, "--regid", user, "--clear-groups", "--no-new-privs", "--pdeathsig=KILL", pod.Program(),
	}, args)...)
}

// startAll starts the pods at once, and publishes their addresses one by one. It returns the time until the pods pass their
// probes and are one cluster.
func (s *statefulSet) startAll() time.Duration {
	began := time.Now()
	for _, pod := range s.pods {
		s.start(pod)
	}
	var addresses []netip.Addr
	for _, pod := range s.pods {
		s.lab.Observe(300 * time.Millisecond)
		addresses = append(addresses, pod.Addr)
		s.publish(addresses)
	}
	container := s.spec.Containers[0]
	s.lab.Eventually(podLimit, "all pods pass their probes", func() bool {
		return !slices.ContainsFunc(s.pods, func(pod *labtest.Gateway) bool {
			return !s.passes(pod, container.LivenessProbe.HTTPGet) || !s.passes(pod, container.ReadinessProbe.HTTPGet)
		})
	})
	for _, pod := range s.pods {
		if got, want := pod.Status().Cluster, s.pods[0].Status().Cluster; got != want {
			s.t.Fatalf("%s is ready in cluster %s, and %s in cluster %s", pod.Name, got, s.pods[0].Name, want)
		}
		s.lab.Eventually(podLimit, pod.Name+" sees all gateways", func() bool { return serving(pod) == len(s.pods) })
	}
	return time.Since(began)
}

// serving counts the gateways that g sees alive and serving.
func serving(g *labtest.Gateway) (n int) {
	var all []labtest.GatewayInfo
	_ = g.TryJSON(&all, "gateway", "list") // then there are none
	for _, member := range all {
		if member.State == "alive" && member.Serving {
			n++
		}
	}
	return n
}

// passes reports whether a pod answers an HTTP probe with status 200.
func (s *statefulSet) passes(pod *labtest.Gateway, probe struct{ Path, Port string }) bool {
	for _, port := range s.spec.Containers[0].Ports {
		if port.Name != probe.Port {
			continue
		}
		c, err := pod.Dial(netip.AddrPortFrom(pod.Addr, port.ContainerPort), time.Second)
		if err != nil {
			return false
		}
		defer c.Close()
		_ = c.SetDeadline(time.Now().Add(5 * time.Second)) // otherwise the write fails
		var version, status string
		fmt.Fprintf(c, "GET %s HTTP/1.0\r\n\r\n", probe.Path)
		_, err = fmt.Fscan(c, &version, &status)
		return err == nil && status == "200"
	}
	return false
}
