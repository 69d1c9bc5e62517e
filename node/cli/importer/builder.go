package importer

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/netip"
	"os"
	"slices"
	"strings"

	"gatemesh/node/api"
)

const (
	maxFile     = 32 << 20 // bytes; wg-portal, the most verbose, needs 30 MB for a full /16
	maxAllowed  = 1 << 19  // total of all peers' allowed IPs
	maxWarnings = 1000
)

// builder accumulates the imported server. Readers fill in Result directly, except for the private key and the peers.
type builder struct {
	Result
	opts     Options
	path     string            // for messages about the server as a whole
	peers    []*peer           // in the order of the files
	byKey    map[string]*peer  // by public key
	holders  holders           // owners of the enabled peers' allowed IPs
	contents map[string][]byte // cache by path, since a pipe can be read only once
	nAllowed int               // allowed IPs read so far
	scripted bool              // a hook changes keys or peers, and only the running server shows the result
}

// peer is a peer as the old server has it. Name and Note are not sanitised yet; Addresses and Networks are derived from allowed.
type peer struct {
	api.WireGuardPeer
	where        string         // FILE:LINE, or a file and its record
	allowed      []netip.Prefix // with host bits as written
	lacksPSK     string         // why the preshared key is unknown ("is in FILE, which …"); "" if known or unset
	keepaliveOff bool           // the file explicitly sets Keepalive to 0
}

func newBuilder(path string, opts Options) *builder {
	return &builder{opts: opts, path: fileName(path), byKey: map[string]*peer{}, holders: holders{}, contents: map[string][]byte{}}
}

// refusef returns the error for input that cannot be imported.
func refusef(where, hint, format string, args ...any) *api.Error {
	return api.Errorf(api.Invalid, printable(hint), "%s: %s", printable(where), sanitize(fmt.Sprintf(format, args...)))
}

func (b *builder) warnf(where, format string, args ...any) {
	switch {
	case len(b.Warnings) < maxWarnings:
		b.Warnings = append(b.Warnings, Warning{printable(where), sanitize(fmt.Sprintf(format, args...))})
	case len(b.Warnings) == maxWarnings:
		b.Warnings = append(b.Warnings, Warning{printable(b.path), "further warnings are left out"})
	}
}

// miss records that a secret is missing. Only the first error of each kind is kept.
func (b *builder) miss(secret Secret, err *api.Error) {
	if !b.misses(secret) {
		b.Missing = append(b.Missing, Missing{secret, err})
	}
}

func (b *builder) misses(secret Secret) bool {
	return slices.ContainsFunc(b.Missing, func(m Missing) bool { return m.Secret == secret })
}

func fileName(path string) string {
	if path == "-" {
		return "stdin"
	}
	return path
}

// readFile returns the content of a file or pipe, and adds it to Result.Files. Errors wrap those of package fs.
func (b *builder) readFile(path string) ([]byte, error) {
	data, known := b.contents[path]
	if known {
		return data, nil
	}
	r, name := b.opts.Stdin, printable(fileName(path))
	if path != "-" || r == nil {
		f, err := os.Open(path)
		if err != nil {
			return nil, unreadable(name, err)
		}
		defer f.Close()
		r = f
	}
	data, err := io.ReadAll(io.LimitReader(r, maxFile+1))
	if err != nil {
		return nil, unreadable(name, err)
	}
	if len(data) > maxFile {
		return nil, refusef(name, hintServerFile, "larger than %d MiB, too large for a server's configuration", maxFile>>20)
	}
	b.contents[path], b.Files = data, append(b.Files, name)
	return data, nil
}

const hintServerFile = "name the server's file or its directory, such as /etc/wireguard/wg0.conf"

func unreadable(path string, err error) error {
	hint := hintServerFile
	if errors.Is(err, fs.ErrPermission) {
		hint = "usually only root may read a server's files: use sudo"
	}
	return api.Hintf(hint, "reading %s: %w", printable(path), cmp.Or(errors.Unwrap(err), err))
}

// choose returns the index of the interface to import, and records its name.
func (b *builder) choose(where string, names []string) (int, error) {
	const hint = "choose one with --interface NAME"
	i, all := slices.Index(names, b.opts.Interface), strings.Join(names, ", ")
	switch {
	case len(names) == 0:
		return 0, refusef(where, hintServerFile, "no WireGuard server found")
	case b.opts.Interface == "" && len(names) > 1:
		return 0, refusef(where, hint, "there are several interfaces: %s", all)
	case b.opts.Interface == "":
		i = 0
	case i < 0:
		return 0, refusef(where, hint, "there is no interface %s, only %s", b.opts.Interface, all)
	}
	b.Interface = names[i]
	return i, nil
}

// setPrivateKey sets the server's private and public key. As in wg, an all-zero key means no key.
func (b *builder) setPrivateKey(where, text string) error {
	key, err := parseKey(where, "the private key", text)
	if err != nil {
		return err
	}
	b.Server.PrivateKey, b.Server.PublicKey = "", ""
	if text != zeroKey {
		b.Server.PrivateKey, b.Server.PublicKey = text, publicKey(key)
	}
	return nil
}

// add validates a peer's keys and endpoint, and adds the peer as wg does: a known key updates the existing peer, and an allowed
// IP moves from its previous owner. A disabled peer never takes anything from an enabled one.
func (b *builder) add(p peer) error {
	key, err := parseKey(p.where, "the public key", p.PublicKey)
	if err == nil && p.PresharedKey != "" {
		_, err = parseKey(p.where, "the preshared key", p.PresharedKey)
	}
	if err == nil && p.Endpoint != "" {
		p.Endpoint, err = parseEndpoint(p.where, p.Endpoint)
	}
	if err != nil {
		return err
	}
	known := b.byKey[p.PublicKey]
	switch {
	case p.PublicKey == b.Server.PublicKey:
		b.warnf(p.where, warnOwnKey, &p)
		return nil
	case hasLowOrder(key):
		b.warnf(p.where, "%s is left out: no client can have that public key", &p)
		return nil
	case known == nil:
		known = &p
		b.peers, b.byKey[p.PublicKey] = append(b.peers, known), known
	case p.Disabled:
		b.warnf(p.where, warnDisabledKey, &p, known)
		return nil
	case known.Disabled:
		b.warnf(known.where, warnDisabledKey, known, &p)
		*known = p
	default:
		b.warnf(p.where, "%s has the key of %s (%s): they are one peer, with the allowed IPs of the last", &p, known, known.where)
		b.holders.release(known)
		known.merge(p)
	}
	if known.PresharedKey == zeroKey {
		known.PresharedKey = ""
	}
	if !known.Disabled {
		b.claim(known)
	}
	return nil
}

const (
	warnOwnKey      = "%s is left out: it has the server's own key"
	warnDisabledKey = "%s is left out: it is disabled, and %s has the same key"
)

// merge applies a later section with the same public key. Settings that it omits are kept, except for the allowed IPs.
func (p *peer) merge(later peer) {
	p.allowed = later.allowed
	p.Name, p.Note = cmp.Or(p.Name, later.Name), cmp.Or(p.Note, later.Note)
	p.Endpoint = cmp.Or(later.Endpoint, p.Endpoint)
	if later.PresharedKey != "" || later.lacksPSK != "" {
		p.PresharedKey, p.lacksPSK = later.PresharedKey, later.lacksPSK
	}
	if later.Keepalive != 0 || later.keepaliveOff {
		p.Keepalive = later.Keepalive
	}
}

// finish applies the options and returns the server.
func (b *builder) finish() (Result, error) {
	if err := b.finishSecrets(); err != nil {
		return Result{}, err
	}
	s := &b.Server
	if own := b.byKey[s.PublicKey]; own != nil { // the server's key was read after the peers
		b.warnf(own.where, warnOwnKey, own)
		b.remove(own)
	}
	if s.Port = cmp.Or(b.opts.Port, s.Port); s.Port == 0 {
		b.warnf(b.path, "no port is specified: use --port with the port that the clients send to")
	}
	b.assignAddresses()
	assignNames(b.peers)
	for _, p := range b.peers {
		if len(p.Addresses) == 0 && !p.Disabled {
			b.warnf(p.where, "%s has no address of its own among its allowed IPs", p)
		}
		s.Peers = append(s.Peers, p.WireGuardPeer)
	}
	b.Interface, s.Public = printable(b.Interface), printable(s.Public)
	b.explainHooks()
	return b.Result, nil
}

func (b *builder) remove(p *peer) {
	b.holders.release(p)
	delete(b.byKey, p.PublicKey)
	b.peers = slices.DeleteFunc(b.peers, func(q *peer) bool { return q == p })
}

// finishSecrets applies the private key from the options, and records which secrets are still missing.
func (b *builder) finishSecrets() error {
	if given := strings.TrimSpace(b.opts.PrivateKey); given != "" {
		public := b.Server.PublicKey
		if err := b.setPrivateKey("--private-key-file", given); err != nil {
			return err
		}
		if public != "" && public != b.Server.PublicKey {
			return refusef(b.path, "`wg show INTERFACE private-key` prints the right one", "the given private key is not this server's")
		}
	}
	if b.Server.PrivateKey != "" {
		b.Missing = slices.DeleteFunc(b.Missing, func(m Missing) bool { return m.Secret == PrivateKey })
	} else if !b.misses(Passphrase) {
		b.miss(PrivateKey, refusef(b.path, hintPrivateKey, "the server's private key is missing"))
	}
	if i := slices.IndexFunc(b.peers, func(p *peer) bool { return p.lacksPSK != "" }); i >= 0 && !b.misses(Passphrase) {
		p := b.peers[i]
		b.miss(PresharedKey, refusef(p.where, hintRunning, "the preshared key of %s %s", p, p.lacksPSK))
	}
	return nil
}

const (
	hintPrivateKey = "give it with --private-key-file FILE; `wg show INTERFACE private-key` prints it while the server runs"
	hintRunning    = "save what `wg showconf INTERFACE` prints while the server runs, and add --running FILE"
)
