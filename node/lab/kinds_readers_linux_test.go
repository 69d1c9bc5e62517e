//go:build lab

package lab_test

import (
	"cmp"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"gatemesh/node/lab/labtest"
)

// A fileReader does with a device's file what a kind of client, or its administrator, does. It returns the result in the syntax of
// wg-quick. The labs have no WireGuard in the kernel, so wireguard-go runs that result.
type fileReader func(t *testing.T, n *labtest.Node, file string) string

// section is a section of an INI file. The values of a repeated key are joined by commas.
type section struct {
	name   string
	values map[string]string
}

func newSection(name string, pairs ...string) section {
	s := section{name, map[string]string{}}
	for pair := range slices.Chunk(pairs, 2) {
		s.add(pair[0], pair[1])
	}
	return s
}

func (s section) add(key, value string) {
	if value != "" {
		s.values[key] = strings.TrimPrefix(s.values[key]+","+value, ",")
	}
}

func parseINI(text string) (all []section) {
	for line := range strings.Lines(text) {
		line, _, _ = strings.Cut(strings.TrimSpace(line), "#")
		if key, value, ok := strings.Cut(line, "="); ok {
			all[len(all)-1].add(strings.TrimSpace(key), strings.ReplaceAll(value, " ", ""))
		} else if line != "" {
			all = append(all, newSection(strings.Trim(line, "[]")))
		}
	}
	return all
}

func formatINI(all ...section) string {
	var b strings.Builder
	for _, s := range all {
		fmt.Fprintf(&b, "[%s]\n", s.name)
		for _, key := range slices.Sorted(maps.Keys(s.values)) {
			fmt.Fprintf(&b, "%s=%s\n", key, s.values[key])
		}
	}
	return b.String()
}

// writeTemp writes a file below a new directory, and returns that directory.
func writeTemp(t *testing.T, name, text string) (dir string) {
	t.Helper()
	dir = t.TempDir()
	path := filepath.Join(dir, name)
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return dir
}

func readAsIs(_ *testing.T, _ *labtest.Node, file string) string { return file }

// readNetworkManager imports the file with libnm, as `nmcli connection import` does.
func readNetworkManager(t *testing.T, n *labtest.Node, file string) string {
	return n.Run("/usr/bin/python3", "-c", `
import sys, gi
gi.require_version("NM", "1.0")
from gi.repository import NM
c = NM.conn_wireguard_import(sys.argv[1])
c.verify()
wg = c.get_setting_by_name("wireguard")
ips = [c.get_setting_ip4_config(), c.get_setting_ip6_config()]
addresses = [s.get_address(i) for s in ips for i in range(s.get_num_addresses())]
print("[Interface]\nPrivateKey =", wg.get_private_key(), "\nMTU =", wg.get_mtu())
print("Address =", ",".join(f"{a.get_address()}/{a.get_prefix()}" for a in addresses))
for p in map(wg.get_peer, range(wg.get_peers_len())):
    print("[Peer]\nPublicKey =", p.get_public_key(), "\nPresharedKey =", p.get_preshared_key(), "\nEndpoint =", p.get_endpoint())
    print("AllowedIPs =", ",".join(p.get_allowed_ip(i, None) for i in range(p.get_allowed_ips_len())))
    print("PersistentKeepalive =", p.get_persistent_keepalive())
`, filepath.Join(writeTemp(t, "wg0.conf", file), "wg0.conf"))
}

// readNetplan copies the values into YAML, from which netplan generates the files for systemd-networkd.
func readNetplan(t *testing.T, n *labtest.Node, file string) string {
	all := parseINI(file)
	list := func(s string) string { return `["` + strings.ReplaceAll(s, ",", `", "`) + `"]` }
	yaml := fmt.Sprintf("network:\n version: 2\n tunnels:\n  wg0:\n   mode: wireguard\n   key: %q\n   addresses: %s\n   peers:\n",
		all[0].values["PrivateKey"], list(all[0].values["Address"]))
	for _, p := range all[1:] {
		v := p.values
		yaml += fmt.Sprintf("   - {keys: {public: %q, shared: %q}, endpoint: %q, keepalive: %s, allowed-ips: %s}\n",
			v["PublicKey"], v["PresharedKey"], v["Endpoint"], v["PersistentKeepalive"], list(v["AllowedIPs"]))
	}
	root := writeTemp(t, "etc/netplan/wg0.yaml", yaml)
	n.Run("/usr/libexec/netplan/generate", "--root-dir", root)
	units := filepath.Join(root, "run/systemd/network/10-netplan-wg0")
	return readUnits(t, n, n.Run("cat", units+".netdev"), n.Run("cat", units+".network"))
}

// readNetworkd copies each [Peer] as a [WireGuardPeer].
func readNetworkd(t *testing.T, n *labtest.Node, file string) string {
	all := parseINI(file)
	netdev := formatINI(newSection("NetDev", "Name", "wg0", "Kind", "wireguard"), newSection("WireGuard", "PrivateKey", all[0].values["PrivateKey"])) +
		strings.ReplaceAll(formatINI(all[1:]...), "[Peer]", "[WireGuardPeer]")
	return readUnits(t, n, netdev, formatINI(newSection("Network", "Address", all[0].values["Address"])))
}

// readUnits checks that systemd-networkd loads the .netdev file without a complaint. networkd does not print what it has parsed, so
// the values are taken from the files.
func readUnits(t *testing.T, n *labtest.Node, netdev, network string) string {
	log := n.Run("unshare", "--mount", "--net", "--pid", "--fork", "--mount-proc", "sh", "-ec", `mount -n -t tmpfs none /run
		mount -n -r -t sysfs none /sys
		install -D -m 640 -g systemd-network "$0/wg0.netdev" /run/systemd/network/wg0.netdev
		SYSTEMD_LOG_LEVEL=debug SYSTEMD_LOG_TARGET=console /lib/systemd/systemd-networkd >/run/log 2>&1 &
		until grep -q 'Enumeration completed' /run/log; do kill -0 $! || break; sleep 0.1; done
		cat /run/log`, writeTemp(t, "wg0.netdev", netdev))
	if !regexp.MustCompile(`wg0: loaded "?wireguard`).MatchString(log) || regexp.MustCompile(`(?i)wg0\.netdev:|wg0.*ignoring`).MatchString(log) {
		t.Fatalf("systemd-networkd does not accept the file:\n%s", log)
	}
	all := []section{newSection("Interface")}
	for _, s := range parseINI(netdev + network) {
		all[0].add("PrivateKey", s.values["PrivateKey"])
		all[0].add("Address", s.values["Address"])
		if s.name == "WireGuardPeer" {
			all = append(all, section{"Peer", s.values})
		}
	}
	return formatINI(all...)
}

// readWireproxy gives a peer without AllowedIPs all addresses, as wireguard.go of wireproxy does. Like its config.go, it takes
// only addresses in the DNS line.
func readWireproxy(t *testing.T, _ *labtest.Node, file string) string {
	all := parseINI(file)
	for item := range strings.SplitSeq(all[0].values["DNS"], ",") {
		if _, err := netip.ParseAddr(item); err != nil && item != "" {
			t.Fatalf("wireproxy rejects the file: %v", err)
		}
	}
	for _, p := range all[1:] {
		p.values["AllowedIPs"] = cmp.Or(p.values["AllowedIPs"], "0.0.0.0/0,::/0")
	}
	return formatINI(all...)
}

// readGluetun merges all peers into one, in which the last value of each key counts, and routes everything to that peer.
func readGluetun(_ *testing.T, _ *labtest.Node, file string) string {
	all := parseINI(file)
	peer := newSection("Peer")
	for _, p := range all[1:] {
		maps.Copy(peer.values, p.values)
	}
	peer.values["AllowedIPs"] = "0.0.0.0/0,::/0"
	return formatINI(all[0], peer)
}

// routerSyntax describes the file of a router. The value is the group of field that matches.
type routerSyntax struct {
	peer  string            // what begins a peer
	field string            // a field, with %s for its name
	names map[string]string // the router's name for each key of wg-quick, and for Host and Port
}

var (
	// The names are those that wireguard.sh of OpenWrt's wireguard-tools reads.
	uciSyntax = routerSyntax{`=wireguard_gatemesh\n`, `(?m)^(?:set|add_list) network\.\w+\.%s='(.*)'$`, map[string]string{
		"PrivateKey": "private_key", "Address": "addresses", "MTU": "mtu", "PublicKey": "public_key", "PresharedKey": "preshared_key",
		"AllowedIPs": "allowed_ips", "Host": "endpoint_host", "Port": "endpoint_port", "PersistentKeepalive": "persistent_keepalive",
	}}
	routerOSSyntax = routerSyntax{`/interface wireguard peers add`, ` %s(?:=(\d+)s\b|="?([^"\s]+))`, map[string]string{
		"PrivateKey": "private-key", "Address": "address", "MTU": "mtu", "PublicKey": "public-key", "PresharedKey": "preshared-key",
		"AllowedIPs": "allowed-address", "Host": "endpoint-address", "Port": "endpoint-port", "PersistentKeepalive": "persistent-keepalive",
	}}
	opnsenseSyntax = routerSyntax{`Peers > Add`, `(?m)^  %s: +(.*)$`, map[string]string{
		"PrivateKey": "Private key", "Address": "Tunnel address", "MTU": "MTU", "PublicKey": "Public key", "PresharedKey": "Pre-shared key",
		"AllowedIPs": "Allowed IPs", "Host": "Endpoint address", "Port": "Endpoint port", "PersistentKeepalive": "Keepalive interval",
	}}
)

// read is a fileReader that takes the values of the tunnel. It does not run the commands for routes and the firewall.
func (r routerSyntax) read(_ *testing.T, _ *labtest.Node, file string) string {
	fields := func(name, text string, keys ...string) section {
		s := newSection(name)
		for _, key := range keys {
			for _, m := range regexp.MustCompile(fmt.Sprintf(r.field, r.names[key])).FindAllStringSubmatch(text, -1) {
				s.add(key, cmp.Or(m[1:]...))
			}
		}
		return s
	}
	all := []section{fields("Interface", file, "PrivateKey", "Address", "MTU")}
	for _, text := range regexp.MustCompile(r.peer).Split(file, -1)[1:] {
		peer := fields("Peer", text, "PublicKey", "PresharedKey", "AllowedIPs", "PersistentKeepalive")
		at := fields("", text, "Host", "Port").values
		if at["Host"] != "" {
			peer.add("Endpoint", net.JoinHostPort(at["Host"], at["Port"]))
		}
		all = append(all, peer)
	}
	return formatINI(all...)
}

// readQR is a fileReader that scans the QR code that a terminal shows.
func readQR(t *testing.T, n *labtest.Node, screen string) string {
	const scale = 4
	var rows []string
	for line := range strings.Lines(screen) {
		if !strings.ContainsAny(line, "█▀▄") {
			continue
		}
		line = strings.TrimSuffix(line, "\n")
		for _, light := range []string{"█▀", "█▄"} {
			row := ""
			for _, c := range line {
				pixel := "1" // black
				if strings.ContainsRune(light, c) {
					pixel = "0"
				}
				row += strings.Repeat(pixel, scale)
			}
			rows = append(rows, slices.Repeat([]string{row}, scale)...)
		}
	}
	image := fmt.Sprintf("P1\n%d %d\n%s\n", len(rows[0]), len(rows), strings.Join(rows, "\n"))
	return n.Run("zbarimg", "--quiet", "--raw", "--nodbus", filepath.Join(writeTemp(t, "code.pbm", image), "code.pbm"))
}
