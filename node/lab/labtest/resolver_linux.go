package labtest

import (
	"errors"
	"os"
	"path/filepath"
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
