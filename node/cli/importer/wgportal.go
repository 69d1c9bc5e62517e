package importer

import (
	"crypto/aes"
	"crypto/cipher"
	"encoding/base64"
	"slices"
	"strings"

	"gatemesh/node/cli/importer/sqlite"
)

func (m *manager) readWGPortal(db *sqlite.DB) error {
	all := m.record(fileName(m.database))
	interfaces := all.rows(db, "interfaces", "identifier", "private_key", "public_key", "listen_port", "type")
	peers := all.rows(db, "peers", "identifier", "interface_identifier", "public_key", "preshared_key", "extra_allowed_ips_str", "disabled", "expires_at")
	own := groupBy(all.rows(db, "interface_addresses", "interface_identifier", "cidr_cidr"), "interface_identifier")
	addresses := groupBy(all.rows(db, "peer_addresses", "peer_identifier", "cidr_cidr"), "peer_identifier")
	if all.err != nil {
		return all.err
	}
	isClient := func(row sqlite.Row) bool { return row.Get("type") == "client" }
	if servers := slices.DeleteFunc(slices.Clone(interfaces), isClient); len(servers) > 0 && m.opts.Interface == "" && !m.viaConf {
		interfaces = servers
	}
	i, err := m.chooseInterface("wg-portal", column(interfaces, "identifier"), column(interfaces, "public_key"))
	if err != nil {
		return err
	}
	if isClient(interfaces[i]) {
		return refusef(all.where, "import the server that it connects to", "the interface %s is a client, not a server", m.Interface)
	}
	if err := m.portalInterface(interfaces[i], column(own[m.Interface], "cidr_cidr")); err != nil {
		return err
	}
	for _, row := range groupBy(peers, "interface_identifier")[m.Interface] {
		id := row.Get("identifier")
		if err := m.portalPeer(row, column(addresses[id], "cidr_cidr")); err != nil {
			return err
		}
		delete(addresses, id) // else rows with the same identifier would multiply the addresses
	}
	return nil
}

func (m *manager) portalInterface(row sqlite.Row, addresses []string) error {
	r := m.rowRecord("interfaces", row)
	if key, _ := r.portalSecret(row.Get("private_key")); key != "" {
		r.check(m.setPrivateKey(r.where, key))
	} else {
		m.Server.PublicKey = row.Get("public_key")
		_, err := parseKey(r.where, "the public key", m.Server.PublicKey)
		r.check(err)
	}
	if row.Get("disabled") != "" {
		m.warnf(r.where, "the interface %s is disabled, but its clients can connect once it is imported", m.Interface)
	}
	m.Server.Port, m.Server.MTU = r.number("the port", row.Get("listen_port")), r.mtu(row.Get("mtu"))
	r.addAddresses(addresses...)
	m.setPublicAddress(row.Get("peer_def_endpoint"))
	dns := []string{row.Get("peer_def_dns_str"), row.Get("peer_def_dns_search_str")}
	m.Server.Defaults = r.client(dns, row.Get("peer_def_mtu"), row.Get("peer_def_allowed_ips_str"))
	r.hooks(row.Get)
	return r.err
}

// portalPeer adds a peer. The row's endpoint, keepalive and allowed IPs belong to the peer's own configuration, unless the peer
// is itself a server.
func (m *manager) portalPeer(row sqlite.Row, addresses []string) error {
	r := m.rowRecord("peers", row)
	var p peer
	if row.Get("iface_type") == "server" {
		p.allowed = r.allowed(row.Get("allowed_ips_str_v"))
	} else {
		for _, prefix := range r.prefixes(addresses...) {
			p.allowed = append(p.allowed, single(prefix.Addr()))
		}
		dns := []string{row.Get("iface_dns_str_v"), row.Get("iface_dns_search_str_v")}
		p.Client = r.client(dns, row.Get("iface_mtu_v"), row.Get("allowed_ips_str_v"))
	}
	if endpoint := row.Get("endpoint_v"); differ(row.Get("iface_type"), "client") && endpoint != m.Server.Public {
		p.Endpoint, p.Keepalive = endpoint, r.keepalive(row.Get("persistent_keep_alive_v"))
	}
	p.allowed = append(p.allowed, r.allowed(row.Get("extra_allowed_ips_str"))...)
	p.Name, p.PublicKey, p.Disabled = row.Get("display_name"), row.Get("public_key"), row.Get("disabled") != ""
	p.PresharedKey, p.lacksPSK = r.portalSecret(row.Get("preshared_key"))
	p.Created, p.Expires = parseTime(row.Get("created_at")), r.expiry(row.Get("expires_at"))
	if p.Note = joinNote(row.Get("user_identifier"), row.Get("notes")); p.Disabled {
		p.Note = joinNote(p.Note, row.Get("disabled_reason"))
	}
	return r.add(p)
}

// portalSecret returns a key, decrypted if necessary. If the key is unavailable, lacks says why.
func (r *record) portalSecret(value string) (key, lacks string) {
	const hint = "give encryption_passphrase of wg-portal's configuration with --passphrase-file FILE"
	sealed, encrypted := strings.CutPrefix(value, "WG_ENC_")
	if !encrypted {
		return value, ""
	}
	if r.b.opts.Passphrase == "" {
		r.b.miss(Passphrase, refusef(r.where, hint, "the keys are encrypted, and the passphrase is missing"))
		return "", "is encrypted"
	}
	key = portalDecrypt(sealed, r.b.opts.Passphrase)
	if _, err := parseKey(r.where, "", key); err != nil {
		r.check(refusef(r.where, hint, "the passphrase does not decrypt this key"))
	}
	return key, ""
}

// portalDecrypt decrypts wg-portal's AES-256-CBC. The key is the passphrase, truncated or padded with "0" to 32 bytes; its first
// half is the IV. There is no authentication, so a wrong passphrase yields garbage.
func portalDecrypt(sealed, passphrase string) string {
	data, err := base64.StdEncoding.DecodeString(sealed)
	if err != nil || len(data)%aes.BlockSize != 0 {
		return ""
	}
	key := []byte(passphrase + strings.Repeat("0", 32))[:32]
	block, _ := aes.NewCipher(key) // fails only for an invalid key length
	cipher.NewCBCDecrypter(block, key[:aes.BlockSize]).CryptBlocks(data, data)
	return strings.TrimSuffix(string(data), "\x04\x04\x04\x04") // the padding after a 44-character key
}
