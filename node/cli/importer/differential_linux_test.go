package importer

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"gatemesh/internal/testenv"
)

var randomFiles = flag.Int("wg.files", 10, "random files that TestLikeWG gives to wg")

// applyAll gives each .conf file to wireguard-go as wg-quick does, and leaves a dump beside those that it takes.
const applyAll = `
mount -t tmpfs none /run || exit
wireguard-go -f wg0 >/dev/null 2>&1 &
for i in {1..1000}; do wg show wg0 && break; sleep 0.01; done
for f in *.conf; do
	wg-quick strip ./$f >stripped && wg setconf wg0 stripped && wg show wg0 dump >$f.dump
done
wg show wg0`

// oddEndings follow confHead. They probe the borders of what wg and wg-quick accept.
var oddEndings = []string{
	"[peer] # x\r¶public KEY = <a>\r¶Allowed IPs = 10.0.0.2 / 032,fd00::2\r", "[ Peer ]¶PublicKey=<a>", "[Peer]", "[Peer]x", "; x", "Name=x",
	"FwMark=OFF¶FwMark=0xfF", "FwMark=0X1", "FwMark=4294967296", "ListenPort=+051820", "ListenPort=", "ListenPort\u00a0=1",
	"saveconfig = TRUE¶PreUp=¶Address=¶MTU=¶PostUp", "SaveConfig=yes", "Post Up=true", "[ Interface ]¶MTU=1400", "[ Interface ]¶FwMark=1",
	"[Peer]¶PublicKey=" + strings.Repeat("a", 43) + "=", "[Peer]¶Public\u212aey=<a>",
	peerA + "MTU=1400", peerA + "[Interface]¶MTU=1400", peerA + "PresharedKey=", peerA + "AllowedIPs=",
	peerA + "AllowedIPs=10.0.0.2,", peerA + "AllowedIPs=10.0.0.2/255.255.255.0", peerA + "AllowedIPs=10.0.0.2/33",
	peerA + "AllowedIPs=10.0.0.02", peerA + "AllowedIPs=10.0.0.2 10.0.0.3", peerA + "AllowedIPs=fe80::1%1",
	peerA + "PersistentKeepalive=65536", peerA + "PersistentKeepalive=+1",
	peerA + "Endpoint=192.0.2.1", peerA + "Endpoint=2001:db8::1:7", peerA + "Endpoint=[192.0.2.1]:7", peerA + "Endpoint=[::1:7",
}

func randomPeers(seed int) (text string) {
	parts := []string{
		peerA, peerB, peerC, "[Peer]¶PublicKey=<own>", "#[Peer]", "#PublicKey=<b>", "#AllowedIPs=10.0.0.2", "PublicKey=<c>",
		"AllowedIPs=10.0.0.2", "AllowedIPs=10.0.0.3,10.0.0.2/32", "AllowedIPs=10.0.0.7/24,::/0", "PresharedKey=<p>", "PresharedKey=<q>",
		"PresharedKey=<0>", "PersistentKeepalive=25", "PersistentKeepalive=off", "Endpoint=192.0.2.1:1", "Endpoint=[2001:db8::1]:2",
	}
	r := rand.New(rand.NewPCG(0, uint64(seed)))
	for range 25 {
		text += parts[r.IntN(len(parts))] + "¶"
	}
	return peerA + text
}

// TestLikeWG checks that the real programs refuse the same files, and make the same peers of the others.
func TestLikeWG(t *testing.T) {
	isolated := func(script string) *exec.Cmd {
		return exec.CommandContext(t.Context(), "unshare", "--net", "--mount", "--pid", "--kill-child", "bash", "-c", script)
	}
	if out, err := isolated("type wg wg-quick wireguard-go && test -c /dev/net/tun").CombinedOutput(); err != nil {
		testenv.Missing(t, "this test needs root, wireguard-tools and wireguard-go: %v: %s", err, out)
	}
	endings := slices.Clone(oddEndings)
	for seed := range *randomFiles {
		endings = append(endings, randomPeers(seed))
	}
	var files []string
	for i, ending := range endings {
		files = append(files, fmt.Sprint(i, ".conf"), confHead+ending)
	}
	cmd := isolated(applyAll)
	cmd.Dir = folder(t, files...)
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("apply the files with wg: %v: %s", err, out)
	}
	for i, ending := range endings {
		dump, err := os.ReadFile(filepath.Join(cmd.Dir, fmt.Sprint(i, ".conf.dump")))
		wgAccepts := err == nil
		b := newBuilder("", Options{})
		err = b.addConf("", expand(confHead+ending))
		if (err == nil) != wgAccepts {
			t.Errorf("addConf(%q) = %v, want success as with wg: %t", ending, err, wgAccepts)
		} else if got, want := enabledPeers(b), dumpedPeers(string(dump)); wgAccepts && !slices.Equal(got, want) {
			t.Errorf("addConf(%q) has other peers than wg:\ngot  %q\nwant %q", ending, got, want)
		}
	}
}

func enabledPeers(b *builder) (peers []string) {
	for _, p := range b.peers {
		if !p.Disabled {
			allowed := strings.Fields(strings.Trim(fmt.Sprint(b.holders.sorted(p)), "[]"))
			slices.Sort(allowed)
			peers = append(peers, fmt.Sprintln(p.PublicKey, p.PresharedKey, p.Endpoint, allowed, p.Keepalive))
		}
	}
	slices.Sort(peers)
	return peers
}

func dumpedPeers(dump string) (peers []string) {
	for line := range strings.SplitSeq(strings.NewReplacer("(none)", "", "off", "0").Replace(dump), "\n") {
		if f := strings.Split(line, "\t"); len(f) == 8 {
			peers = append(peers, fmt.Sprintln(f[0], f[1], f[2], slices.Sorted(strings.SplitSeq(f[3], ",")), f[7]))
		}
	}
	slices.Sort(peers)
	return peers
}
