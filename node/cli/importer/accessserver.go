package importer

import (
	"cmp"
	"net/netip"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"gatemesh/node/cli/importer/sqlite"
)

var (
	accessConfig = regexp.MustCompile(`(?m)^(storage: *["']?\w+://|externalHost:| +privateKey:| +cidrv6:)`)
	portalConfig = regexp.MustCompile(`(?m)^(core|advanced):`)
)

// readManagerConfig reads the config.yaml of wg-access-server or wg-portal, and the database that it points to.
func readManagerConfig(b *builder, path string) (found bool, err error) {
	if isDir(path) {
		path = firstFile(path, "config.yaml", "config/config.yaml", "config/config.yml")
	}
	if ext := filepath.Ext(path); ext != ".yaml" && ext != ".yml" {
		return false, nil
	}
	text, err := b.readText(path)
	isPortal := portalConfig.MatchString(text)
	if err != nil || !isPortal && !accessConfig.MatchString(text) {
		return false, err
	}
	config, err := b.readYAML(path)
	if err != nil {
		return true, err
	}
	m, dir := &manager{builder: b}, filepath.Dir(path)
	engine, file := accessStorage(config)
	if isPortal {
		engine, file = config.get("database.type").text(), config.get("database.dsn").text()
		if text := config.get("database.encryption_passphrase").text(); !strings.Contains(text, "${") { // skip a variable reference
			b.opts.Passphrase = cmp.Or(b.opts.Passphrase, text)
		}
	}
	if err := checkEngine(path, engine); err != nil {
		return true, err
	}
	file, _, _ = strings.Cut(cmp.Or(file, "sqlite.db"), "?")
	name := filepath.Base(file) // file is usually a path inside a container
	if m.database = cmp.Or(firstFile(dir, file, name, "data/"+name, "../data/"+name), firstFile("/", file), findDatabase(dir)); m.database == "" {
		return true, refusef(path, "copy the database beside this file", "the database of the clients was not found")
	}
	db, err := m.openSQLite()
	if err == nil && isPortal {
		err = m.readWGPortal(db)
	} else if err == nil {
		err = m.readAccessServer(db, path)
	}
	if err != nil {
		return true, err
	}
	return true, m.crossCheck()
}

func accessStorage(config yamlNode) (engine, file string) {
	engine, file, _ = strings.Cut(accessSetting(config, "storage", "WG_STORAGE"), "://")
	return engine, file
}

// checkEngine rejects every database engine except SQLite. The error never quotes the input, since a DSN contains the password.
func checkEngine(where, engine string) error {
	if engine == "" || strings.HasPrefix(engine, "sqlite") {
		return nil
	}
	names := map[string]string{"postgres": "PostgreSQL", "postgresql": "PostgreSQL", "mysql": "MySQL", "mssql": "SQL Server", "memory": "memory"}
	return refusef(where, hintShowconf, "the clients are kept in %s, but only SQLite is read", cmp.Or(names[engine], "another kind of database"))
}

// findAccessConfig returns the config.yaml next to the database or next to its "data" directory, or "".
func (m *manager) findAccessConfig() string {
	dir := filepath.Dir(m.database)
	if filepath.Base(dir) == "data" {
		return firstFile(dir, "config.yaml", "../config.yaml")
	}
	return firstFile(dir, "config.yaml")
}

// accessSetting returns a setting; a list is joined with commas. As in wg-access-server, the file overrides the environment.
func accessSetting(config yamlNode, key, variable string) string {
	return cmp.Or(config.get(key).text(), os.Getenv(variable))
}

// readAccessServer reads a wg-access-server installation, whose database holds only the clients. configPath may be "".
func (m *manager) readAccessServer(db *sqlite.DB, configPath string) error {
	all := m.record(fileName(m.database))
	var config yamlNode
	if configPath != "" {
		config, all.err = m.readYAML(configPath)
	}
	server := m.record(cmp.Or(configPath, all.where))
	engine, _ := accessStorage(config)
	all.check(checkEngine(server.where, engine)) // the SQLite file may predate a move to another engine
	_, err := m.choose(server.where, []string{cmp.Or(accessSetting(config, "wireguard.interface", "WG_WIREGUARD_INTERFACE"), m.opts.Interface, "wg0")})
	all.check(err)
	rows := all.rows(db, "devices", "owner", "public_key", "address")
	if all.err != nil {
		return all.err
	}
	m.Server.Kind = "wg-access-server"
	for _, row := range rows {
		r := m.rowRecord("devices", row)
		p := peer{allowed: r.allowed(row.Get("address"))}
		p.Name, p.Note = row.Get("name"), joinNote(cmp.Or(row.Get("owner_name"), row.Get("owner")), row.Get("owner_email"))
		p.PublicKey, p.PresharedKey, p.Created = row.Get("public_key"), row.Get("preshared_key"), parseTime(row.Get("created_at"))
		if seen, err := netip.ParseAddrPort(row.Get("endpoint")); err == nil { // only a statistic, so it may be invalid
			p.Endpoint = seen.String()
		}
		if err := r.add(p); err != nil {
			return err
		}
	}
	m.accessInterface(server, config)
	m.accessNetwork(server, accessSetting(config, "vpn.cidr", "WG_VPN_CIDR"), netip.MustParsePrefix("10.44.0.0/24"))
	m.accessNetwork(server, accessSetting(config, "vpn.cidrv6", "WG_VPN_CIDRV6"), netip.MustParsePrefix("fd48:4c4:7aa9::/64"))
	m.accessClients(server, config)
	return server.err
}

func (m *manager) accessInterface(r *record, config yamlNode) {
	if key := accessSetting(config, "wireguard.privateKey", "WG_WIREGUARD_PRIVATE_KEY"); key != "" {
		r.check(m.setPrivateKey(r.where, key))
	} else {
		m.miss(PrivateKey, refusef(r.where, hintPrivateKey, "the server's private key is neither in config.yaml nor in WG_WIREGUARD_PRIVATE_KEY"))
	}
	m.Server.MTU = r.mtu(accessSetting(config, "wireguard.mtu", "WG_WIREGUARD_MTU"))
	if m.Server.Port = r.number("the port", accessSetting(config, "wireguard.port", "WG_WIREGUARD_PORT")); m.Server.Port == 0 {
		m.assumePort(r.where, "WG_WIREGUARD_PORT")
	}
	host := accessSetting(config, "externalHost", "WG_EXTERNAL_HOST")
	if origin, err := url.Parse(host); err == nil && origin.Host != "" {
		host = origin.Hostname()
	}
	m.setPublicAddress(host)
	m.Masquerades = accessSetting(config, "vpn.nat44", "WG_IPV4_NAT_ENABLED") != "false"
	m.Server.NAT6 = accessSetting(config, "vpn.nat66", "WG_IPV6_NAT_ENABLED") != "false"
}

// accessNetwork adds the server's network for one IP version; the setting "0" means none. Without a setting, the clients'
// addresses show whether the server used the default network or one from its environment.
func (m *manager) accessNetwork(r *record, setting string, usual netip.Prefix) {
	var clients []netip.Addr
	for prefix := range m.holders {
		if prefix.Addr().Is4() == usual.Addr().Is4() {
			clients = append(clients, prefix.Addr())
		}
	}
	switch {
	case setting == "0" || setting == "" && len(clients) == 0 && len(m.peers) > 0 || len(m.opts.Addresses) > 0:
	case setting != "":
		r.addNetworks(setting)
	case !slices.ContainsFunc(clients, func(a netip.Addr) bool { return !usual.Contains(a) }):
		r.addNetworks(usual.String())
	default:
		guess := enclose(slices.MinFunc(clients, netip.Addr.Compare), clients).Masked()
		m.warnf(r.where, "the server's network is not specified: assuming %s; if that is wrong, give --address", guess)
		r.addNetworks(guess.String())
	}
}

// accessClients reads the defaults for client configurations, and the limits on what clients may reach.
func (m *manager) accessClients(r *record, config yamlNode) {
	dns := accessSetting(config, "clientConfig.dnsServers", "WG_CLIENTCONFIG_DNS_SERVERS")
	if dns == "" && accessSetting(config, "dns.enabled", "WG_DNS_ENABLED") != "false" {
		m.warnf(r.where, "the clients use wg-access-server as their DNS resolver: run one at the server's tunnel address on every gateway")
	}
	search := accessSetting(config, "clientConfig.dnsSearchDomain", "WG_CLIENTCONFIG_DNS_SEARCH_DOMAIN")
	routes := accessSetting(config, "vpn.allowedIPs", "WG_VPN_ALLOWED_IPS")
	m.Server.Defaults = r.client([]string{dns, search}, accessSetting(config, "clientConfig.mtu", "WG_CLIENTCONFIG_MTU"), routes)
	if list := splitList(routes); len(list) > 0 && (!slices.Contains(list, "0.0.0.0/0") || hasIPv6(m.Server.Addresses) && !slices.Contains(list, "::/0")) {
		r.restriction("vpn.allowedIPs", routes)
	}
}
