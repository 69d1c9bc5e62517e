package labtest

import (
	"errors"
	"net/netip"
	"os"
	"path/filepath"

	"github.com/miekg/dns"
	"golang.org/x/sync/errgroup"
)

// mountResolver is a script that replaces /etc/resolv.conf, and must run in its own mount namespace. $0 is a directory
// that is mounted over /run. The script also handles an /etc/resolv.conf that is a link into /run.
const mountResolver = `mount -n --bind "$0" /run
conf=$(readlink -m /etc/resolv.conf)
case $conf in /run/*) mkdir -p "${conf%/*}"; touch "$conf"; esac
mount -n --bind /run/resolv.conf "$conf"
exec "$@"`

// NameServers sets the name servers that the gateway sees. The parameter direct is the server in /etc/resolv.conf, and
// behindStub is the upstream server of systemd-resolved; "" means none. The machine's real files are not changed. The
// first call takes effect at the gateway's next start, and later calls take effect immediately.
func (g *Gateway) NameServers(direct, behindStub string) {
	g.lab.tb.Helper()
	run := g.Data + "-run"
	resolved := filepath.Join(run, "systemd/resolve")
	write := func(dir, server string) error {
		return os.WriteFile(filepath.Join(dir, "resolv.conf"), []byte("nameserver "+server+"\n"), 0o644)
	}
	if err := errors.Join(os.MkdirAll(resolved, 0o755), write(run, direct), write(resolved, behindStub)); err != nil {
		g.lab.tb.Fatalf("%s: set name servers: %v", g.Name, err)
	}
	g.wrapper = []string{"unshare", "--mount", "--propagation=slave", "sh", "-ec", mountResolver, run}
}

// ServeDNS runs a resolver at an address of the node until the test ends.
func (n *Node) ServeDNS(a netip.Addr, handle dns.HandlerFunc) {
	tb := n.lab.tb
	tb.Helper()
	at := netip.AddrPortFrom(a, 53)
	listener, err := n.Listen(at)
	if err != nil {
		tb.Fatalf("%s: listen at %v: %v", n.Name, at, err)
	}
	for _, s := range []*dns.Server{{Listener: listener}, {PacketConn: n.ListenUDP(at)}} {
		started := make(chan struct{})
		s.Handler = handle
		s.NotifyStartedFunc = func() { close(started) }
		var serving errgroup.Group
		serving.Go(s.ActivateAndServe)
		<-started
		tb.Cleanup(func() {
			if err := errors.Join(s.Shutdown(), serving.Wait()); err != nil {
				tb.Errorf("%s: stop the resolver at %v: %v", n.Name, at, err)
			}
		})
	}
}

// NoSuchName is a handler for ServeDNS that knows no name.
func NoSuchName(w dns.ResponseWriter, q *dns.Msg) {
	_ = w.WriteMsg(new(dns.Msg).SetRcode(q, dns.RcodeNameError)) // the client notices a lost answer
}
