package importer

import (
	"strings"
	"testing"
)

const (
	networkdSample = "systemd-networkd-252"
	nmSample       = "networkmanager-1.42"
	netplanSample  = "netplan-0.106"
)

func TestNetworkd(t *testing.T) {
	const netdev, network, etc, lib = "99-wg0.netdev", "99-wg0.network", "etc/systemd/network/", "usr/lib/systemd/network/"
	const guest, wantGuest = "# guest¶[WireGuardPeer]¶PublicKey=<a>¶AllowedIPs=10.62.0.9¶", "peer guest aaaaaa 10.62.0.9"
	appended := func(text string) []edit { return []edit{replaced(netdev, "$", text)} }
	keyFile := replaced(netdev, "PrivateKey=", "PrivateKeyFile=/etc/wireguard/key¶$0")
	pskFile := replaced(netdev, "PresharedKey=.*", "PresharedKeyFile=/etc/wireguard/mill/key")
	testVariants(t, networkdSample, map[string]variant{
		"by .network": {read: network},
		"drop-in": {
			edits: []edit{written(netdev+".d/a.conf", "[WireGuard]¶ListenPort = 7¶"+guest), written(netdev+".d/a.conf.off", "x")},
			read:  netdev + ".d/a.conf", differs: []string{"51821", "7"}, want: wantGuest,
		},
		"whole disk": {
			edits: []edit{
				keyFile, written("etc/wireguard/key", "<s>¶"), moved(netdev, etc+netdev), moved(network, lib+network),
				written("run/systemd/network/"+netdev+".d/a.conf", guest),
				written(lib+netdev+".d/masked.conf", "[WireGuardPeer]¶PublicKey=<b>"), written(etc+netdev+".d/masked.conf", ""),
			},
			read: etc, differs: []string{"AAue4u", "ssssss"}, want: wantGuest,
		},
		"key files copied": {
			edits:   []edit{keyFile, pskFile, written("key", "<s>¶"), written("mill/key", "<q>¶")},
			differs: []string{"AAue4u", "ssssss", "xnMUQW", "qqqqqq"},
		},
		"key file of another": {edits: []edit{keyFile, pskFile, written("key", "<s>")}, differs: []string{"AAue4u", "ssssss", "psk=xnMUQW", ""}, missing: "mill/key"},
		"no key file":         {edits: []edit{keyFile}, differs: []string{"AAue4u", "-"}, missing: "private /etc/wireguard/key"},
		"no psk file":         {edits: []edit{pskFile}, differs: []string{"psk=xnMUQW", ""}, missing: "preshared mill-laptop"},
		"credential":          {edits: []edit{replaced(netdev, "AAue4u.*", "@wg"), written("credstore/wg", "<s>")}, differs: []string{"AAue4u", "ssssss"}},
		"same address":        {edits: appended(guest + "AllowedIPs=10.62.0.3"), want: wantGuest + "¶warning guest loses Buro-Sud first"},
		"continued":           {edits: []edit{replaced(netdev, "/32,", "/32 \\¶; note¶  ")}},
		"commented out": {
			edits: []edit{replaced(netdev, "# yard-phone", strings.ReplaceAll(guest, "¶", "¶#")+" yard-phone")},
			want:  wantGuest + " disabled",
		},
		"first .network": {
			edits: []edit{
				written("1.network", "[Match]¶Name=!wg*¶[Network]¶Address=10.1.0.1/24"),
				written("2.network", "[Match]¶Name=*¶Type=ether¶[Network]¶Address=10.2.0.1/24"),
				written("3.network", "[Match]¶Name=x wg?¶[Network]¶Address=10.3.0.1/24¶[Link]¶MTUBytes=1300"),
				written("3.network.d/a.conf", "[Network]¶Address=¶Address=10.62.0.1/16¶[Address]¶Address=fd62::1/64"),
			},
			differs: []string{"1/24 fd62::1/64", "1/16 fd62::1/64 mtu=1300"},
		},
		"bridge beside":   {edits: []edit{written("br.netdev", "[NetDev]¶Name=br0¶Kind=bridge")}},
		"two servers":     {edits: []edit{written("a.netdev", "[NetDev]¶Name=wg1¶Kind=wireguard")}, want: "refused wg0 wg1"},
		"unknown setting": {edits: appended("presharedkey=<p>¶<p>¶[Peer]"), want: "warning :37 presharedkey¶warning :39 Peer"},
		"unknown line":    {edits: appended("pppppp"), want: "refused netdev:37 unknown line"},
		"no key":          {edits: []edit{replaced(netdev, "AAue4u.*", "p<p>")}, want: "refused netdev:6 not a key"},
		"client":          {edits: []edit{replaced(netdev, "(?s)ListenPort.*", guest+"Endpoint=far:1")}, want: "refused client's file"},
	})
}

func TestNetworkManager(t *testing.T) {
	const file = "wg0.nmconnection"
	change := func(pattern, with string) []edit {
		return []edit{replaced(file, pattern, with), removed("wg1-agent.nmconnection")}
	}
	agent := []string{"51822", "51823", `63([.:])`, "64$1", "8OcI1J"}
	testVariants(t, nmSample, map[string]variant{
		"chosen":        {edits: []edit{written("wifi.nmconnection", "[connection]¶type=wifi¶?")}, opts: Options{Interface: "wg0"}},
		"agent":         {opts: Options{Interface: "wg1"}, differs: append(agent, "-"), missing: "private keyring"},
		"agent and key": {opts: Options{Interface: "wg1", PrivateKey: keyOf("s")}, differs: append(agent, "ssssss")},
		"asked for":     {edits: change("private-key=.*", "private-key-flags=2"), differs: []string{"8OcI1J", "-"}, missing: "each time"},
		"agent has psk": {edits: change(`preshared-key=.*\n(.*)0`, "${1}1"), differs: []string{"psk=LSkxvd", ""}, missing: "preshared keyring"},
		"gateway":       {edits: change("10.63.0.1/24", "$0,10.63.0.254")},
		"zone":          {edits: change("id=wg0", "$0¶zone=dmz"), urgent: "zone"},
		"section twice": {
			edits:   change(`\[wireguard-peer.0WU.*`, "$0¶allowed-ips=10.63.0.9/32;¶persistent-keepalive=5¶$0"),
			differs: []string{"0WUxR/.*", "$0 keepalive=5"}, want: "warning one peer",
		},
		"two profiles": {edits: []edit{replaced("wg1-agent.nmconnection", "name=wg1", "name=wg0")}, want: "refused several connections"},
		"no key":       {edits: change("0WUxR/", ""), want: "refused nmconnection:16 not a key"},
		"client":       {edits: change("(?s)listen-port.*", "[wireguard-peer.<a>]¶endpoint=far:1¶allowed-ips=0.0.0.0/0;"), want: "refused client's file"},
	})
}

func TestNetplan(t *testing.T) {
	const file = "60-wireguard.yaml"
	later := func(text string) []edit { return []edit{written("70.yaml", "network:¶ tunnels:¶  "+text)} }
	path := replaced(file, "key: .*", "keys: {private: /etc/wg.key}")
	testVariants(t, netplanSample, map[string]variant{
		"second file": {
			edits: later(`wg0: {port: 7, addresses: [{10.1.0.1/24: {label: x}}], peers: [{keys: {public: <a>}, allowed-ips: [10.1.0.2/32]},
    {keys: {public: lWKwc96GsNO2Ojp33DmLkU0O+DOiQ/MSjC7tzr0Eq1U=}, allowed-ips: [10.1.0.3/32]}]}`),
			read: file, differs: []string{"51820 10.72.0.1/24", "7 10.72.0.1/24 10.1.0.1/24"},
			want: "peer peer-10.1.0.2 aaaaaa 10.1.0.2¶warning 70.yaml:4 Buro-Sud first",
		},
		"other tunnel":   {edits: later("gre1: {mode: gre}")},
		"two servers":    {edits: later("wg1: {mode: wireguard}"), want: "refused wg0 wg1"},
		"one by file":    {edits: later("wg1: {mode: wireguard}"), read: file},
		"key as path":    {edits: []edit{path, written("etc/wg.key", "<s>¶"), moved(file, "lib/netplan/"+file)}, read: "lib/netplan", differs: []string{"8LEheH", "ssssss"}},
		"no key file":    {edits: []edit{path}, differs: []string{"8LEheH", "-"}, missing: "/etc/wg.key"},
		"key with slash": {edits: []edit{replaced(file, "GfDROc", "/fDROc")}, differs: []string{"GfDROc", "/fDROc"}},
		"key cut off":    {edits: []edit{replaced(file, "8LEheH.*", "/"+keyOf("p")[:40])}, differs: []string{"8LEheH", "-"}, missing: "private"},
		"commented out":  {edits: []edit{replaced(file, `(- keys: .public: lWK.*\n +)`, "# $1# ")}, differs: []string{"peer Buro.*", ""}},
		"alias":          {edits: []edit{replaced(file, "port:", "port: &n"), replaced(file, ": 25", ": *n")}, differs: []string{"=25", "=51820"}},
		"endless alias":  {edits: later("wg0: &a [*a, *a]"), want: "refused 70.yaml aliases"},
		"unknown alias":  {edits: later("wg0: *pppppp"), want: "refused 70.yaml YAML"},
		"not YAML":       {edits: later("wg0: a: b"), want: "refused 70.yaml:3 YAML"},
		"misspelt":       {edits: []edit{replaced(file, "shared", "preshared")}, want: "refused yaml:14 preshared"},
		"client":         {edits: []edit{replaced(file, "(?s)peers.*", "peers: [{keys: {public: <a>}, endpoint: 'far:1', allowed-ips: [0.0.0.0/0]}]")}, want: "refused client's file"},
	})
}
