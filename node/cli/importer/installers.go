package importer

import (
	"cmp"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
)

// writers lists the programs that write .conf files, each with a pattern that identifies its output.
var writers = []struct {
	kind     string
	mark     *regexp.Regexp
	database string // where it keeps the peers that the file lacks; "" if it has no database
}{
	{"wg-portal", regexp.MustCompile(`# -WGP- `), "data/sqlite.db"},
	{"wireguard-ui", regexp.MustCompile(`# Address updated at:`), "directory db"},
	{"wg-easy 15", regexp.MustCompile(`# Client: .* \(\d+\)\r?\n`), "wg-easy.db"},
	{"wg-easy 14", regexp.MustCompile(`# Client: .* \([[:xdigit:]-]{36}\)`), "wg0.json"},
	{"PiVPN", regexp.MustCompile(`### begin \S+ ###`), ""},
	{"angristan", regexp.MustCompile(`### Client `), ""},
	{"Nyr", nyrEndpoint, ""},
	{"linuxserver", regexp.MustCompile(`POSTROUTING -o eth\+ `), ""},
}

var nyrEndpoint = regexp.MustCompile(`# ENDPOINT (\S+)`)

// readInstaller detects which program wrote a .conf file, and reads that program's other files.
func (b *builder) readInstaller(text string) {
	b.Server.Kind = "wg-quick"
	if len(b.Server.Addresses) == 0 && !strings.Contains(text, "PostUp") {
		b.Server.Kind = "wg showconf"
	}
	for _, w := range writers {
		if !w.mark.MatchString(text) {
			continue
		}
		if b.Server.Kind = w.kind; w.database != "" {
			b.warnf(b.path, "%s leaves disabled clients out of this file, and any dates of expiry: to keep them, import its %s", w.kind, w.database)
		}
		break
	}
	switch b.Server.Kind {
	case "Nyr":
		b.Masquerades = true // through firewalld or its own service
		b.setPublic(nyrEndpoint.FindStringSubmatch(text)[1], "")
	case "PiVPN":
		b.Masquerades = true // through ufw or iptables-persistent
		b.readPiVPN()
	}
	b.readAngristan()
	b.readLinuxserver()
}

// readBeside returns the content of the first of the named files that exists, or "". The names are relative to the .conf file.
func (b *builder) readBeside(names ...string) string {
	if !isRegular(b.path) {
		return ""
	}
	for _, name := range names {
		if text, ok := b.readIfThere(filepath.Join(filepath.Dir(b.path), name)); ok {
			return text
		}
	}
	return ""
}

func (b *builder) readPiVPN() {
	for line := range strings.Lines(b.readBeside("configs/clients.txt")) { // name, public key, time, address
		if f := strings.Fields(line); len(f) >= 3 && b.byKey[f[1]] != nil {
			if seconds, err := strconv.ParseUint(f[2], 10, 32); err == nil {
				b.byKey[f[1]].Created = time.Unix(int64(seconds), 0).UTC()
			}
		}
	}
	if v := shellVariables(b.readBeside("../pivpn/wireguard/setupVars.conf", "setupVars.conf")); v["pivpnDEV"] == b.Interface {
		b.setPublic(v["pivpnHOST"], v["pivpnPORT"])
		b.setDefaults(v["pivpnDNS1"]+","+v["pivpnDNS2"], v["ALLOWED_IPS"])
	}
}

func (b *builder) readAngristan() {
	if v := shellVariables(b.readBeside("params")); b.Interface != "" && v["SERVER_WG_NIC"] == b.Interface {
		b.Server.Kind = "angristan"
		b.setPublic(v["SERVER_PUB_IP"], v["SERVER_PORT"])
		b.setDefaults(v["CLIENT_DNS_1"]+","+v["CLIENT_DNS_2"], v["ALLOWED_IPS"])
	}
}

func (b *builder) readLinuxserver() {
	if v := shellVariables(b.readBeside(".donoteditthisfile", "../.donoteditthisfile")); b.Interface == "wg0" && v["ORIG_SERVERURL"] != "" {
		b.Server.Kind = "linuxserver"
		b.setPublic(v["ORIG_SERVERURL"], v["ORIG_SERVERPORT"])
		b.setDefaults(v["ORIG_PEERDNS"], v["ORIG_ALLOWEDIPS"])
	}
}

// setPublic records the public endpoint that clients send to; the port defaults to the server's. An invalid value only causes a
// warning, since existing clients do not depend on it.
func (b *builder) setPublic(host, port string) {
	if host == "" {
		return
	}
	own := strconv.Itoa(int(cmp.Or(b.opts.Port, b.Server.Port)))
	public, err := parseEndpoint(b.Server.Kind, host+":"+cmp.Or(port, own))
	if b.Server.Public = public; err != nil {
		b.warnf(b.path, "the public address is left out (%v)", err)
	} else if differ(port, own) {
		b.warnf(b.path, "clients send to port %s, the server listens on %s: unless a router keeps forwarding it, give --port %[1]s", port, own)
	}
}

// setDefaults records the DNS servers and allowed IPs that the installer writes into new client configurations.
func (b *builder) setDefaults(dns, routes string) {
	allowed, err := b.allowedIPs(b.Server.Kind, routes)
	if err != nil {
		b.warnf(b.path, "the allowed IPs for new clients are left out (%v)", err)
	}
	b.Server.Defaults.DNS, b.Server.Defaults.AllowedIPs = slices.Compact(splitList(printable(dns))), allowed
}
