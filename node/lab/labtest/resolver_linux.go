package labtest

import (
	"errors"
	"os"
	"path/filepath"
)

// mountResolver runs in a mount namespace of its own. $0 is the directory that stands for /run, into which
// /etc/resolv.conf may be a link.
const mountResolver = `mount -n --bind "$0" /run
conf=$(readlink -m /etc/resolv.conf)
case $conf in /run/*) mkdir -p "${conf%/*}"; touch "$conf"; esac
mount -n --bind /run/resolv.conf "$conf"
exec "$@"`

// NameServers sets the name server in the gateway's /etc/resolv.conf, and the one behind systemd-resolved's stub; "":
// none. The machine's files are not touched. The first call takes effect at the next start, further ones at once.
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
