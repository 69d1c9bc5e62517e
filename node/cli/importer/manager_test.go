package importer

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

const (
	uiSample     = "wireguard-ui-0.6.2"
	easy14Sample = "wg-easy-14"
	easy15Sample = "wg-easy-15.4.0"
	portalSample = "wg-portal-2.3.1"
	accessSample = "wg-access-server-1.0.0"

	uiLaptop = "db/clients/dbkpev2d3hrg00aq4000.json"
)

// instead makes a variant's result one that has nothing of the sample.
func instead(want string) []string { return []string{`(?s).+`, want} }

// TestManagerDetails checks what want.txt has no place for.
func TestManagerDetails(t *testing.T) {
	for sample, want := range map[string]string{
		uiSample:     `wireguard-ui wg0, 0 warnings: "" {[] 0 [0.0.0.0/0]}`,
		easy14Sample: `wg-easy 14 wg0, 0 warnings: "" {[] 0 []}`,
		easy15Sample: `wg-easy 15 wg0, 1 warnings: "" {[] 0 [10.68.0.0/24]}`,
		portalSample: `wg-portal wg0, 0 warnings: "admin@wgportal.local" {[] 0 []}`,
		accessSample: `wg-access-server wg0, 1 warnings: "Works yard" {[] 0 []}`,
	} {
		r, err := Read("testdata/"+sample, Options{})
		must(t, err)
		p := r.Server.Peers[0]
		if got := fmt.Sprintf("%s %s, %d warnings: %q %v", r.Server.Kind, r.Interface, len(r.Warnings), p.Note, p.Client); got != want {
			t.Errorf("Read(%s) = %s, want %s; warnings: %v", sample, got, want, r.Warnings)
		}
		if got, want := p.Created.Format(time.RFC3339Nano), "2026-11-03T08:12:44Z"; got != want {
			t.Errorf("%s: the first peer was created at %s, want %s", sample, got, want)
		}
		if len(r.Server.NATRules) == 0 {
			t.Errorf("Read(%s) has no NAT rule, want one", sample)
		}
		if strings.Contains(fmt.Sprint(r.Hooks), "{{") {
			t.Errorf("Read(%s) has the hooks %v, want their templates filled in", sample, r.Hooks)
		}
		for _, clientKey := range []string{"4HYh9VQL", "+K5/dP06", "6N80vxrD", "KClNmkBv"} {
			if strings.Contains(fmt.Sprint(r), clientKey) {
				t.Errorf("%s: the result has a client's private key", sample)
			}
		}
	}
}

func TestWireGuardUI(t *testing.T) {
	comma := []edit{replaced(uiLaptop, `\[\]`, `[""]`), replaced("wg0.conf", "fd65::2/128", "$0,")}
	public := func(host string) []edit {
		return []edit{replaced("db/server/global_settings.json", "vpn.example.org", host)}
	}
	testVariants(t, uiSample, map[string]variant{
		"empty network":      {edits: comma, want: "warning wg0.conf comma"},
		"faulty .conf named": {edits: comma, read: "wg0.conf", want: "refused wg0.conf comma"},
		"not applied yet": {
			edits:   []edit{replaced(uiLaptop, `"enabled": true`, `"enabled": false`)},
			differs: []string{"peer mill.*", "$0 disabled"}, want: "warning mill-laptop disabled",
		},
		"forwarded port": {edits: public("$0:443"), differs: []string{"org:51820", "org:443"}, want: "warning --port 443"},
		"public IPv6":    {edits: public("2001:db8::1"), differs: []string{"vpn.example.org", "[2001:db8::1]"}},
		"faulty route":   {edits: []edit{replaced(uiLaptop, "0.0.0.0/0", "all")}, want: "warning 4000.json left out"},
		"no key":         {edits: []edit{replaced(uiLaptop, "CUAct", "ppppppp")}, want: "refused 4000.json preshared not a key"},
		"cut off":        {edits: []edit{resized(uiLaptop, 60)}, want: "refused 4000.json:3 JSON"},
		"wrong type":     {edits: []edit{replaced(uiLaptop, `"enabled": true`, `"enabled": "<p>"`)}, want: "refused 4000.json:19 enabled type"},
		"one client":     {read: uiLaptop, want: "refused directory db"},
		"no clients":     {edits: []edit{moved("db/clients", "x")}, want: "refused clients"},
	})
}

func TestWGEasy14(t *testing.T) {
	other := []edit{written("wg1.conf", confHead)}
	expires := func(value string) []edit {
		return []edit{replaced("wg0.json", `"mill-laptop",`, `$0 "expiredAt": `+value+",")}
	}
	testVariants(t, easy14Sample, map[string]variant{
		"port of the .conf": {edits: []edit{replaced("wg0.conf", "51820", "443")}, differs: []string{"51820", "443"}},
		"backup":            {edits: []edit{moved("wg0.json", "old/backup")}, read: "old/backup", want: "warning WG_PORT"},
		"no private keys":   {edits: []edit{replaced("wg0.json", `      "privateKey.*`, "")}},
		"never expires":     {edits: expires("null")},
		"expires":           {edits: expires(`"2020-01-02T23:59:59.000Z"`), differs: []string{"peer mill.*", "$0 expires=2020-01-02T23:59:59Z"}},
		"faulty expiry":     {edits: expires(`"soon"`), want: "refused mill-laptop expiry"},
		"long ID":           {edits: []edit{replaced("wg0.json", `"clients": \{`, `$0 "`+strings.Repeat("x ", 100)+`": 1,`)}, want: "refused wg0.json … type"},
		"byte order mark":   {edits: []edit{replaced("wg0.json", "^", "\ufeff")}},
		"neighbour":         {edits: other, want: "refused wg0 wg1 --interface"},
		"neighbour named":   {edits: other, read: "wg1.conf", differs: instead(wantHead)},
		"neighbour chosen":  {edits: other, opts: Options{Interface: "wg1"}, differs: instead(wantHead)},
		"manager chosen":    {edits: other, opts: Options{Interface: "wg0"}},
		"manager given up":  {edits: []edit{written("wg0.conf", confHead)}, want: "refused wg0.json wg0.conf keys"},
	})
}

func TestWGEasy15(t *testing.T) {
	const db = "wg-easy.db"
	revoke := sql(db, "DELETE FROM clients_table WHERE id = 6; UPDATE clients_table SET enabled = 0 WHERE id = 5")
	reload := replaced("wg0.conf", "(?s)# Client: yard.*", "")
	revoked := []string{"peer old.*", "", "peer yard.*", "$0 disabled"}
	link := func(t testing.TB, dir string) { must(t, os.Symlink(db, filepath.Join(dir, "link"))) }
	const old = "refused wg-easy.db-wal disagrees wg0.conf"
	testVariants(t, easy15Sample, map[string]variant{
		"with log":           {edits: []edit{revoke, removed("wg0.conf")}, differs: revoked},
		"log behind a link":  {edits: []edit{revoke, link}, read: "link", differs: revoked},
		"log lost":           {edits: []edit{revoke, reload, removed(db + "-wal")}, want: old},
		"log emptied":        {edits: []edit{revoke, reload, resized(db+"-wal", 0)}, read: "wg0.conf", want: old},
		"log had a key":      {edits: []edit{replaced("wg0.conf", "7bYzoL.*", "<p>")}, want: old},
		"log had an address": {edits: []edit{replaced("wg0.conf", "10.68.0.2/", "10.68.0.9/")}, want: old},
		"log had a client":   {edits: []edit{replaced("wg0.conf", "$", peerA)}, want: old},
		"alone":              {edits: []edit{removed("wg0.conf")}, want: "refused wg-easy.db-wal VACUUM INTO 'whole.db'"},
		"as the hint says":   {edits: []edit{revoke, sql(db, "VACUUM INTO 'whole.db'"), removed("wg0.conf")}, read: "whole.db", differs: revoked},
		"upgraded from 14":   {edits: []edit{written("wg0.json", "{}")}},
		"DISABLE_IPV6":       {edits: []edit{replaced("wg0.conf", `, fd68::\d/\d+`, "")}, differs: []string{` fd68\S+`, ""}},
		"AmneziaWG":          {edits: []edit{replaced("wg0.conf", "Table", "Jc = 7¶Table")}, want: "refused AmneziaWG"},
		"firewall":           {edits: []edit{sql(db, "UPDATE interfaces_table SET firewall_enabled = 1")}, urgent: "firewall_enabled"},
		"no key":             {edits: []edit{sql(db, "UPDATE clients_table SET pre_shared_key = 'p<p>' WHERE id = 4")}, want: "refused clients_table row 4: not a key"},
		"other schema":       {edits: []edit{sql(db, "ALTER TABLE clients_table RENAME enabled TO active")}, want: "refused no column enabled showconf"},
		"view":               {edits: []edit{sql(db, "ALTER TABLE clients_table RENAME TO c; CREATE VIEW clients_table AS SELECT * FROM c")}, want: "refused plain table"},
		"cut off":            {edits: []edit{resized(db, 9000)}, want: "refused page damaged"},
		"not SQLite":         {edits: []edit{written(db, "<p>")}, want: "refused not SQLite"},
	})
	expect(t, edited(t, easy15Sample, resized(db, 50e6)), Options{}, "refused wg-easy.db larger showconf")
}

func TestWGPortal(t *testing.T) {
	const db = "sqlite.db"
	// The sample's keys after `openssl enc -aes-256-cbc`, with key and IV as in wg-portal's gorm_encryption.go.
	encrypted := sql(db, "UPDATE interfaces SET private_key = 'WG_ENC_r7QAnW5pDWnZh8ziYUlUAg7zP5GFvLsBiebg0A/wBOuMl2c1GxlVVK8C1Hyo+dRk'",
		"UPDATE peers SET preshared_key = 'WG_ENC_M3wihuFllpsAAPNxegXmmvDYij0Ft/MpHFy8ykRrDWmuOJgTu+8SFXNFrPC/4hhS' WHERE rowid = 3")
	long := sql(db, "UPDATE interfaces SET private_key = 'WG_ENC_SHueICPHQ7MJKpBF+CsywYwyIBbV6y8HM9/NgqDvQYfnB4VHin0P1aZXOxfHE97k'")
	alone := removed("wg0.conf")
	second := func(kind string) []edit {
		return []edit{sql(db, "INSERT INTO interfaces (identifier, type, private_key, listen_port) VALUES ('wg1', '"+kind+"', '<s>', 51820)",
			"INSERT INTO peers (identifier, interface_identifier, public_key, display_name) VALUES ('a', 'wg1', '<a>', 'a')",
			"INSERT INTO interface_addresses VALUES ('wg1', '10.0.0.1/24'); INSERT INTO peer_addresses VALUES ('a', '10.0.0.2/24')")}
	}
	testVariants(t, portalSample, map[string]variant{
		"passphrase":       {edits: []edit{encrypted, alone}, opts: Options{Passphrase: "tired admin"}},
		"long passphrase":  {edits: []edit{long, alone}, opts: Options{Passphrase: "a passphrase that is longer than thirty-two bytes"}},
		"wrong passphrase": {edits: []edit{encrypted}, opts: Options{Passphrase: "pppppp"}, want: "refused interfaces row passphrase decrypt"},
		"no passphrase":    {edits: []edit{encrypted, alone}, differs: []string{"WJM1aZ", "-", "psk=RlYCch", ""}, missing: "passphrase encrypted"},
		"passphrase in a variable": {
			edits:   []edit{encrypted, alone, written("config.yaml", "core:¶database:¶ encryption_passphrase: ${SECRET}")},
			differs: []string{"WJM1aZ", "-", "psk=RlYCch", ""}, missing: "passphrase encrypted",
		},
		"as installed": {edits: []edit{
			encrypted, alone, moved(db, "data/portal.db"),
			written("config/config.yaml", "core:¶database: {dsn: data/portal.db, encryption_passphrase: tired admin}"),
		}},
		"MySQL":            {edits: []edit{written("config.yaml", "core:¶database: {type: mysql, dsn: 'u:pppppp@tcp(h)/d'}")}, want: "refused MySQL showconf"},
		"two servers":      {edits: second("server"), want: "refused wg0 wg1 --interface"},
		"first by .conf":   {edits: second("server"), read: "wg0.conf"},
		"second by option": {edits: second("any"), opts: Options{Interface: "wg1"}, differs: instead(wantHead + "peer a aaaaaa 10.0.0.2")},
		"client beside":    {edits: second("client")},
		"client chosen":    {edits: second("client"), opts: Options{Interface: "wg1"}, want: "refused wg1 is a client"},
		"disabled":         {edits: []edit{sql(db, "UPDATE interfaces SET disabled = created_at")}, want: "warning wg0 disabled"},
		"SaveConfig":       {edits: []edit{replaced("wg0.conf", "#.*", "")}, read: "wg0.conf"},
		"time zone":        {edits: []edit{sql(db, "UPDATE peers SET expires_at = '2027-11-03 09:12:44.5 +0100 CET m=+1.5' WHERE rowid = 5")}},
		"peer is a server": {
			edits:   []edit{sql(db, "UPDATE peers SET iface_type = 'server', endpoint_v = 'far:1', allowed_ips_str_v = '10.66.0.9' WHERE rowid = 2")},
			differs: []string{"10.66.0.3.*", "10.66.0.9 endpoint=far:1 keepalive=16"},
		},
	})
}

func TestAccessServer(t *testing.T) {
	const config, key = "config.yaml", "eHoWpTMNgQPO3+asuttsNzuCsr/uhf3IabeWmjZr72k="
	keyless := []edit{replaced(config, "  privateKey.*", "")}
	testVariants(t, accessSample, map[string]variant{
		"resolver":      {want: "warning DNS resolver"},
		"no key":        {edits: keyless, differs: []string{"eHoWpT", "-"}, missing: "WG_WIREGUARD_PRIVATE_KEY"},
		"key as option": {edits: keyless, opts: Options{PrivateKey: key}},
		"as installed":  {edits: []edit{moved("db.sqlite3", "data/db.sqlite3")}, read: "data"},
		"only the database": {
			edits: []edit{removed(config), sql("db.sqlite3", "UPDATE devices SET address = replace(address, '10.44', '10.9'), endpoint = '192.0.2.1'")},
			opts:  Options{PrivateKey: key}, differs: []string{`(public|endpoint)=\S+`, "", "10.44", "10.9"},
			want: "warning 10.9.0.0/24 --address¶warning 51820 --port",
		},
		"origin as host": {edits: []edit{replaced(config, "vpn.example.org", "https://$0:8443")}},
		"client settings": {
			edits: []edit{replaced(config, "$", "  allowedIPs: [10.1.0.0/16]¶clientConfig: {dnsServers: [10.1.0.53], dnsSearchDomain: lan, mtu: 1280}")},
			want:  "defaults dns=10.1.0.53,lan mtu=1280 routes=10.1.0.0/16", urgent: "vpn.allowedIPs",
		},
		"isolated clients": {
			edits: []edit{replaced(config, "$", "  clientIsolation: true")}, urgent: "vpn.clientIsolation",
		},
		"PostgreSQL":  {edits: []edit{replaced(config, "sqlite3:.*", "postgresql://u:pppppp@h/d")}, want: "refused PostgreSQL showconf"},
		"moved away":  {edits: []edit{replaced(config, "sqlite3:.*", "mysql://u:pppppp@h/d")}, read: "db.sqlite3", want: "refused MySQL showconf"},
		"no database": {edits: []edit{removed("db.sqlite3")}, want: "refused database not found"},
	})
	t.Setenv("WG_WIREGUARD_PRIVATE_KEY", keyOf("s"))
	testVariants(t, accessSample, map[string]variant{
		"environment":           {edits: keyless, differs: []string{"eHoWpT", "ssssss"}},
		"file over environment": {},
	})
}

// A database that changes while it is read is read again. A database in the middle of a transaction is refused.
func TestSnapshot(t *testing.T) {
	// A checkpoint empties the log after the database was read.
	readings := []string{"old", "", "", "new", "", "", "new", "", ""}
	dir := edited(t, portalSample, sql("sqlite.db", "BEGIN; DELETE FROM peers", ".system mkdir crash && cp sqlite.db* crash"))
	synctest.Test(t, func(t *testing.T) {
		file, _, err := snapshot("db", func(string) (data []byte, _ error) {
			data, readings = []byte(readings[0]), readings[1:]
			return data, nil
		})
		if string(file) != "new" {
			t.Errorf("snapshot = %q, %v; want the database after the checkpoint", file, err)
		}
		expect(t, dir+"/crash", Options{}, "refused unfinished transaction")
	})
}

func BenchmarkWGPortal(b *testing.B) {
	dir := edited(b, portalSample, removed("wg0.conf"), sql("sqlite.db",
		`INSERT INTO peers (identifier, interface_identifier, public_key, preshared_key, display_name)
			SELECT value, 'wg0', printf('%042dA=', value), '<p>', 'Büro Süd' FROM generate_series(1, 5000)`,
		"INSERT INTO peer_addresses SELECT value, printf('fd66::1:%x/128', value) FROM generate_series(1, 5000)"))
	b.ReportAllocs()
	for b.Loop() {
		if r, err := Read(dir, Options{}); len(r.Server.Peers) != 5006 {
			b.Fatalf("Read returned %d peers and the error %v, want 5006 peers", len(r.Server.Peers), err)
		}
	}
}
