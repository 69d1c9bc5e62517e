package importer

import (
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

// readWGQuick reads a server's .conf file, and any files that its installer has left next to it.
func (b *builder) readWGQuick(path string) (err error) {
	if isDir(path) {
		if path, err = b.findConf(path); err != nil {
			return err
		}
		b.path = path
	}
	data, err := b.readFile(path)
	if err != nil {
		return err
	}
	b.Interface = b.opts.Interface
	if name, ok := strings.CutSuffix(filepath.Base(path), ".conf"); ok {
		if _, err := b.choose(path, []string{name}); err != nil {
			return err
		}
	}
	text := string(data)
	if err := b.addConf(b.path, text); err != nil {
		return err
	}
	if err := b.refuseClient(); err != nil {
		return err
	}
	b.readInstaller(text)
	return nil
}

func (b *builder) refuseClient() error {
	if server := b.serverOfClient(); server != nil && len(b.opts.Addresses) == 0 {
		return refusef(server.where, "import the file of that server; if this is the server after all, give its --address",
			"this is a client's file: its peer is the server at %s", server.Endpoint)
	}
	return nil
}

// serverOfClient detects a client's configuration: it returns the peer that is the server, or nil if b does not look like a
// client. A client has an endpoint for every peer, and either no listen port or a single peer. That peer's allowed IPs hold the
// client's own network, or that network's first address, or (if the file has no Address) only networks.
func (b *builder) serverOfClient() *peer {
	routed := slices.DeleteFunc(slices.Clone(b.peers), func(p *peer) bool { return p.Disabled || len(p.allowed) == 0 })
	if len(routed) == 0 || slices.ContainsFunc(routed, func(p *peer) bool { return p.Endpoint == "" }) {
		return nil
	}
	server := routed[0]
	everything := slices.ContainsFunc(server.allowed, func(p netip.Prefix) bool { return p.Bits() <= 1 })
	part := slices.ContainsFunc(b.Server.Addresses, func(own netip.Prefix) bool {
		first := enclose(own.Addr(), nil).Masked().Addr().Next()
		return contains(server.allowed, own.Addr()) && own.Addr() != own.Masked().Addr().Next() ||
			slices.Contains(server.allowed, single(first)) && own.Addr() != first
	})
	networks := len(b.Server.Addresses) == 0 && !slices.ContainsFunc(server.allowed, netip.Prefix.IsSingleIP)
	if b.Server.Port == 0 || len(routed) == 1 && (everything || part || networks) {
		return server
	}
	return nil
}

var interfaceHeading = regexp.MustCompile(`(?i)\[\s*interface\s*\]`)

// findConf returns the server's .conf file in dir.
func (b *builder) findConf(dir string) (string, error) {
	if isDir(filepath.Join(dir, "wg_confs")) { // linuxserver
		dir = filepath.Join(dir, "wg_confs")
	}
	servers, clients, err := b.confsIn(dir)
	if err != nil {
		return "", err
	}
	if len(servers) == 0 && len(clients) > 0 {
		return "", refusef(dir, hintServerFile, "there are only files of clients, such as %s.conf", clients[0])
	}
	if _, err := b.choose(dir, servers); err != nil {
		return "", err
	}
	return filepath.Join(dir, b.Interface+".conf"), nil
}

// confsIn returns the names of the server and client interfaces in dir. An invalid file counts as a server, so that another file
// is not silently imported instead.
func (b *builder) confsIn(dir string) (servers, clients []string, err error) {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return nil, nil, unreadable(dir, err)
	}
	for _, entry := range entries {
		name, ok := strings.CutSuffix(entry.Name(), ".conf")
		path := filepath.Join(dir, entry.Name())
		if !ok || strings.HasPrefix(name, ".") || !isRegular(path) {
			continue
		}
		trial := newBuilder(path, Options{})
		switch text, ok := trial.readIfThere(path); {
		case ok && checkText(path, text) == nil && !interfaceHeading.MatchString(text):
		case name != b.opts.Interface && trial.addConf(path, text) == nil && trial.serverOfClient() != nil:
			clients = append(clients, name)
		default:
			servers = append(servers, name)
		}
	}
	return servers, clients, nil
}
