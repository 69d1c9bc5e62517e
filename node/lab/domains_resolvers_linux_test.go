//go:build lab

package lab_test

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"gatemesh/internal/testenv"
	"gatemesh/node/lab/labtest"
)

// getaddrinfoSource prints the numeric addresses of a name.
const getaddrinfoSource = `#include <netdb.h>
#include <stdio.h>
int main(int argc, char **argv) {
	struct addrinfo hints = {.ai_socktype = SOCK_STREAM}, *a;
	char text[64];
	if (getaddrinfo(argv[1], 0, &hints, &a)) return 1;
	for (; a; a = a->ai_next)
		if (!getnameinfo(a->ai_addr, a->ai_addrlen, text, sizeof text, 0, 0, NI_NUMERICHOST)) puts(text);
}`

// TestLabDomainsResolvers asks for names of a domain network with real stub resolvers, caches and a browser. Upstream, each
// name is an alias of a dual-stack host. A cache that learns of such an alias follows it, and loses the synthetic address.
func TestLabDomainsResolvers(t *testing.T) {
	l := newDomainLab(t, "tun", 1)
	testenv.NeedPrograms(t, "musl-gcc", "dnsmasq", "unbound", "systemd-resolved", "chromium")
	g, dir := l.gateways[0], t.TempDir()
	g.CLI("cluster", "set", "device-allowed-ips", "cluster")
	g.CLI("network", "add", "crm", "--domains", "*.crm.example", "--via", "gw1")
	anna := l.device("anna")
	l.publish("edge.cdn.example", "A "+hostedFirst, "AAAA "+hostedIPv6, `TXT "hello"`)

	musl := filepath.Join(dir, "getaddrinfo")
	if _, err := anna.Try(getaddrinfoSource, "musl-gcc", "-static", "-x", "c", "-o", musl, "-"); err != nil {
		t.Fatal(err)
	}
	servers := startCaches(t, l.Lab, anna.Node, dir)
	servers["none"] = inner.String()
	throughExit := hostedFirst + " sees " + g.Addr.String()
	for cache, server := range servers {
		want := func(command string, texts ...string) {
			t.Helper()
			(&dnsLab{Lab: l.Lab, t: t}).want(anna.Node, []string{server}, command, texts...)
		}
		name := cache + ".crm.example"
		l.publish(name, "CNAME edge.cdn.example.")
		want("dig "+name+" HTTPS", "NOERROR", "ANSWER: 0") // the other types come first, while the name is new
		want("dig "+name+" AAAA", "NOERROR", "ANSWER: 0")
		want("dig "+name+" TXT", "ANSWER: 1,", `"hello"`)
		for range 2 { // the second answer is from the cache
			want("curl -sS -m 5 http://"+name, throughExit)
		}
		address := l.synthetic(anna, name).Addr().String()
		want("echo glibc: $(getent ahosts "+name+" | cut -d' ' -f1 | sort -u).", "glibc: "+address+".")
		want("echo musl: $("+musl+" "+name+").", "musl: "+address+".")

		alias := cache + ".company.example"
		l.publish(alias, "CNAME target-"+name+".")
		l.publish("target-"+name, "A "+hostedFirst)
		want("curl -sS -m 5 http://"+alias, throughExit)
		want("curl -sS -m 5 http://target-"+name, throughExit)
	}
	l.publish("browser.crm.example", "CNAME edge.cdn.example.")
	chromium := "HOME=" + dir + " chromium --headless --no-sandbox --disable-gpu --dump-dom http://browser.crm.example/"
	(&dnsLab{Lab: l.Lab, t: t}).want(anna.Node, []string{inner.String()}, chromium, throughExit)
}

// startCaches starts caching resolvers that forward to the gateways, and returns their addresses by their names.
func startCaches(t *testing.T, l *labtest.Lab, n *labtest.Node, dir string) map[string]string {
	servers := map[string]string{"resolved": "127.0.0.53", "dnsmasq": "127.0.0.2", "unbound": "127.0.0.3"}
	env := []string{"LD_LIBRARY_PATH=" + os.Getenv("LD_LIBRARY_PATH")} // for programs that are only unpacked
	n.Start("resolved", env, "unshare", "--mount", "--propagation=slave", "sh", "-ec", `mount -n -t tmpfs none /run
		mkdir -p /run/systemd/resolved.conf.d
		printf '[Resolve]\nDNS=%s\nDomains=~.\nLLMNR=no\nMulticastDNS=no\n' "$0" >/run/systemd/resolved.conf.d/lab.conf
		{ cat /etc/passwd; echo systemd-resolve:x:65534:65534::/:/bin/false; } >/run/passwd
		mount -n --bind /run/passwd /etc/passwd
		exec systemd-resolved`, inner.String())
	n.Start("dnsmasq", env, "dnsmasq", "-d", "-C", "/dev/null", "-R", "-h", "--stop-dns-rebind", "--bind-interfaces",
		"--listen-address", servers["dnsmasq"], "--server", inner.String())
	config := fmt.Sprintf(`server:
		interface: %s
		module-config: iterator
		username: ""
		chroot: ""
		directory: ""
		pidfile: ""
		forward-zone:
		name: .
		forward-addr: %s
		`, servers["unbound"], inner)
	path := filepath.Join(dir, "unbound.conf")
	if err := os.WriteFile(path, []byte(config), 0o600); err != nil {
		t.Fatal(err)
	}
	n.Start("unbound", env, "unbound", "-dd", "-c", path)
	for name, address := range servers {
		l.Eventually(recoverLimit, name+" listens", func() bool { return strings.Contains(n.Run("ss", "-ltn"), address) })
	}
	return servers
}
