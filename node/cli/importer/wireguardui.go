package importer

import (
	"cmp"
	"path/filepath"
	"strings"
)

// uiServer is the combined content of the three files in wireguard-ui's db/server.
type uiServer struct {
	PrivateKey string   `json:"private_key"`
	PublicKey  string   `json:"public_key"`
	Addresses  []string `json:"addresses"`
	Port       string   `json:"listen_port"`
	PostUp     string   `json:"post_up"`
	PreDown    string   `json:"pre_down"`
	PostDown   string   `json:"post_down"`
	Public     string   `json:"endpoint_address"`
	DNS        []string `json:"dns_servers"`
	MTU        string   `json:"mtu"`                  // for the server and all clients
	Keepalive  string   `json:"persistent_keepalive"` // for the server and all clients
	Table      string   `json:"table"`
	Conf       string   `json:"config_file_path"`
}

// uiClient is a file in db/clients.
type uiClient struct {
	Name         string   `json:"name"`
	Email        string   `json:"email"`
	Notes        string   `json:"additional_notes"`
	PublicKey    string   `json:"public_key"`
	PresharedKey string   `json:"preshared_key"`
	Addresses    []string `json:"allocated_ips"`
	Networks     []string `json:"extra_allowed_ips"`
	Routes       []string `json:"allowed_ips"`
	Endpoint     string   `json:"endpoint"`
	Enabled      bool     `json:"enabled"`
	Created      string   `json:"created_at"`
}

func (m *manager) readWireGuardUI() error {
	var s uiServer
	read := func(name string) *record {
		r := m.record(filepath.Join(m.database, "server", name))
		r.check(m.readJSON(r.where, &s))
		return r
	}
	keys, iface, global := read("keypair.json"), read("interfaces.json"), read("global_settings.json")
	dir := filepath.Join(m.database, "clients")
	if !isDir(dir) {
		return refusef(dir, "copy the whole directory db", "the directory of the clients is missing")
	}
	clients, err := filesIn([]string{dir}, ".json")
	if err := cmp.Or(keys.err, iface.err, global.err, err); err != nil {
		return err
	}
	name := strings.TrimSuffix(filepath.Base(cmp.Or(s.Conf, "wg0")), ".conf")
	if _, err := m.chooseInterface("wireguard-ui", []string{name}, []string{s.PublicKey}); err != nil {
		return err
	}
	keys.check(m.setPrivateKey(keys.where, s.PrivateKey))
	iface.addAddresses(s.Addresses...)
	m.Server.Port, m.Server.MTU = iface.number("the port", s.Port), global.mtu(s.MTU)
	m.hook(iface.where, "PostUp", s.PostUp)
	m.hook(iface.where, "PreDown", s.PreDown)
	m.hook(iface.where, "PostDown", s.PostDown)
	m.hook(global.where, "Table", s.Table)
	m.setPublicAddress(s.Public)
	m.Server.Defaults = global.client(s.DNS, s.MTU)
	keepalive := global.keepalive(s.Keepalive)
	if err := cmp.Or(keys.err, iface.err, global.err); err != nil {
		return err
	}
	for _, path := range clients {
		if err := m.addUIClient(path, keepalive); err != nil {
			return err
		}
	}
	return nil
}

func (m *manager) addUIClient(path string, keepalive uint16) error {
	var c uiClient
	r := m.record(path)
	r.check(m.readJSON(path, &c))
	p := peer{allowed: r.allowed(append(c.Addresses, c.Networks...)...)}
	p.Name, p.Note, p.Created = c.Name, joinNote(c.Email, c.Notes), parseTime(c.Created)
	p.PublicKey, p.PresharedKey, p.Disabled = c.PublicKey, c.PresharedKey, !c.Enabled
	p.Endpoint, p.Keepalive, p.Client = c.Endpoint, keepalive, r.client(nil, "", c.Routes...)
	return r.add(p)
}
