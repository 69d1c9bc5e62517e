package importer

import (
	"cmp"
	"maps"
	"net/netip"
	"slices"
	"strings"

	"gatemesh/node/cli/importer/sqlite"
)

// usualPort is the managers' default listen port.
const usualPort = 51820

func (b *builder) assumePort(where, variable string) {
	if b.opts.Port == 0 && b.opts.Running == "" {
		b.Server.Port = usualPort
		b.warnf(where, "no port is specified: assuming %d; if the server has %s set, give --port", usualPort, variable)
	}
}

// readWGEasy14 reads wg0.json. The port and the hooks are set in wg-easy's environment, so they appear only in its .conf file.
func (m *manager) readWGEasy14() error {
	var file struct {
		Server  struct{ PrivateKey, PublicKey, Address string }
		Clients map[string]struct {
			Name, Address, PublicKey, PreSharedKey, CreatedAt, ExpiredAt string
			Enabled                                                      bool
		}
	}
	if err := m.readJSON(m.database, &file); err != nil {
		return err
	}
	if file.Server.Address == "" {
		return m.unknownDatabase()
	}
	if _, err := m.chooseInterface("wg-easy 14", []string{"wg0"}, []string{file.Server.PublicKey}); err != nil {
		return err
	}
	server := m.record(fileName(m.database))
	server.check(m.setPrivateKey(server.where, file.Server.PrivateKey))
	server.addAddresses(file.Server.Address + "/24")
	if m.ownConf() {
		m.Server.Port, m.Server.MTU, m.Hooks = m.conf.Server.Port, m.conf.Server.MTU, m.conf.Hooks
	} else {
		m.assumePort(server.where, "WG_PORT")
		m.Masquerades = true // wg-easy's default PostUp does
	}
	oldestFirst := func(a, b string) int {
		return cmp.Or(cmp.Compare(file.Clients[a].CreatedAt, file.Clients[b].CreatedAt), cmp.Compare(a, b))
	}
	for _, id := range slices.SortedFunc(maps.Keys(file.Clients), oldestFirst) {
		c := file.Clients[id]
		r := m.record(server.where + ", client " + quote(cmp.Or(c.Name, id)))
		p := peer{allowed: r.allowed(c.Address)}
		p.Name, p.PublicKey, p.PresharedKey, p.Disabled = c.Name, c.PublicKey, c.PreSharedKey, !c.Enabled
		p.Created, p.Expires = parseTime(c.CreatedAt), r.expiry(c.ExpiredAt)
		if server.check(r.add(p)); server.err != nil {
			break
		}
	}
	return server.err
}

func (m *manager) readWGEasy15(db *sqlite.DB) error {
	all := m.record(fileName(m.database))
	interfaces := all.rows(db, "interfaces_table", "name", "private_key", "public_key", "port", "ipv4_cidr", "ipv6_cidr")
	clients := all.rows(db, "clients_table", "public_key", "pre_shared_key", "ipv4_address", "ipv6_address", "server_allowed_ips", "enabled", "expires_at")
	configs, hooks := all.rows(db, "user_configs_table"), all.rows(db, "hooks_table")
	if all.err != nil {
		return all.err
	}
	i, err := m.chooseInterface("wg-easy 15", column(interfaces, "name"), column(interfaces, "public_key"))
	if err != nil {
		return err
	}
	all.check(m.wgEasyInterface(interfaces[i], groupBy(hooks, "id")[m.Interface]))
	for _, row := range groupBy(configs, "id")[m.Interface] {
		r := m.rowRecord("user_configs_table", row)
		m.setPublic(row.Get("host"), row.Get("port"))
		m.Server.Defaults = r.client(r.jsonList(row.Get("default_dns")), row.Get("default_mtu"), r.jsonList(row.Get("default_allowed_ips"))...)
		all.check(r.err)
	}
	for _, row := range clients {
		if all.err == nil && !differ(row.Get("interface_id"), m.Interface) {
			all.check(m.wgEasyClient(row))
		}
	}
	return all.err
}

func (m *manager) wgEasyInterface(row sqlite.Row, hooks []sqlite.Row) error {
	r := m.rowRecord("interfaces_table", row)
	r.check(m.setPrivateKey(r.where, row.Get("private_key")))
	m.Server.Port, m.Server.MTU = r.number("the port", row.Get("port")), r.mtu(row.Get("mtu"))
	r.addNetworks(row.Get("ipv4_cidr"))
	if !m.ownConf() || hasIPv6(m.conf.Server.Addresses) { // DISABLE_IPV6 leaves no trace in the database
		r.addNetworks(row.Get("ipv6_cidr"))
	}
	r.hooks(row.Get)
	if row.Get("firewall_enabled") == "1" {
		r.restriction("firewall_enabled", "each client reaches only its allowed IPs")
	}
	value := func(name string) string { return shorten(row.Get(name), 50) }
	template := strings.NewReplacer("{{ipv4Cidr}}", value("ipv4_cidr"), "{{ipv6Cidr}}", value("ipv6_cidr"),
		"{{device}}", value("device"), "{{port}}", value("port"), "\n", " ")
	for _, row := range hooks {
		m.rowRecord("hooks_table", row).hooks(func(name string) string { return template.Replace(row.Get(name)) })
	}
	return r.err
}

func hasIPv6(prefixes []netip.Prefix) bool {
	return slices.ContainsFunc(prefixes, func(p netip.Prefix) bool { return p.Addr().Is6() })
}

// wgEasyClient adds a client. It ignores persistent_keepalive, which applies only to the client's configuration: the server
// sends no keepalives.
func (m *manager) wgEasyClient(row sqlite.Row) error {
	r := m.rowRecord("clients_table", row)
	own := []string{row.Get("ipv4_address")}
	if hasIPv6(m.Server.Addresses) {
		own = append(own, row.Get("ipv6_address"))
	}
	p := peer{allowed: r.allowed(append(own, r.jsonList(row.Get("server_allowed_ips"))...)...)}
	p.Name, p.PublicKey, p.PresharedKey = row.Get("name"), row.Get("public_key"), row.Get("pre_shared_key")
	p.Endpoint, p.Disabled = row.Get("server_endpoint"), row.Get("enabled") != "1"
	p.Created, p.Expires = parseTime(row.Get("created_at")), r.expiry(row.Get("expires_at"))
	p.Client = r.client(r.jsonList(row.Get("dns")), row.Get("mtu"), r.jsonList(row.Get("allowed_ips"))...)
	return r.add(p)
}
