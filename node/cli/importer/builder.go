package importer

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/netip"
	"os"
	"regexp"
	"slices"
	"strings"

	"gatemesh/internal/fault"
	"gatemesh/internal/printable"
	"gatemesh/node/api"
)

const (
	maxFile     = 32 << 20 // maximum file size in bytes; wg-portal, the most verbose format, needs 30 MB for a full /16
	maxAllowed  = 1 << 19  // maximum number of allowed IPs of all peers together
	maxWarnings = 1000
)

// builder accumulates the imported server. Readers fill in Result directly, except for the private key and the peers.
type builder struct {
	Result
	opts     Options
	path     string            // path named in messages about the server as a whole
	peers    []*peer           // in the order of the files
	byKey    map[string]*peer  // by public key
	holders  holders           // owners of the enabled peers' allowed IPs
	contents map[string][]byte // cache by path, since a pipe can be read only once
	nAllowed int               // allowed IPs read so far
	scripted bool              // true if a hook changes keys or peers in a way that only the running server shows
}

// peer is a peer as configured on the old server. Name and Note are not sanitised yet. Addresses and Networks are
// derived later from the allowed field.
type peer struct {
	api.WireGuardPeer
	where        string         // FILE:LINE, or a file and its record
	allowed      []netip.Prefix // allowed IPs as written, including host bits
	lacksPSK     string         // why the preshared key is unknown ("is in FILE, which …"); "" if known or unset
	keepaliveOff bool           // the file explicitly sets Keepalive to 0
}

func newBuilder(path string, opts Options) *builder {
	return &builder{
		opts:     opts,
		path:     fileName(path),
		byKey:    map[string]*peer{},
		holders:  holders{},
		contents: map[string][]byte{},
	}
}

// refusef returns the error for input that cannot be imported.
func refusef(where, hint, format string, args ...any) *fault.Error {
	return fault.Errorf(fault.Invalid, printable.Text(hint), "%s: %s", printable.Text(where),
		sanitize(fmt.Sprintf(format, args...)))
}

func (b *builder) warnf(where, format string, args ...any) {
	switch {
	case len(b.Warnings) < maxWarnings:
		b.Warnings = append(b.Warnings, Warning{printable.Text(where), sanitize(fmt.Sprintf(format, args...))})
	case len(b.Warnings) == maxWarnings:
		b.Warnings = append(b.Warnings, Warning{printable.Text(b.path), "further warnings are left out"})
	}
}

// miss records that a secret is missing. Only the first error of each kind is kept.
func (b *builder) miss(secret Secret, err *fault.Error) {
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
	name := printable.Text(fileName(path))
	r := b.opts.Stdin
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
		return nil, refusef(name, hintServerFile, "larger than %d MiB, too large for a server's configuration",
			maxFile>>20)
	}
	b.contents[path] = data
	b.Files = append(b.Files, name)
	return data, nil
}

const hintServerFile = "name the server's file or its directory, such as /etc/wireguard/wg0.conf"

func unreadable(path string, err error) error {
	hint := hintServerFile
	if errors.Is(err, fs.ErrPermission) {
		hint = "usually only root may read a server's files: use sudo"
	}
	if cause := errors.Unwrap(err); cause != nil { // omit the repeated path
		err = cause
	}
	return fault.Hintf(hint, "reading %s: %w", printable.Text(path), err)
}

// choose returns the index of the interface to import, and records its name.
func (b *builder) choose(where string, names []string) (int, error) {
	const hint = "choose one with --interface NAME"
	i := slices.Index(names, b.opts.Interface)
	all := strings.Join(names, ", ")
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

// add validates a peer's keys and endpoint, and adds the peer the way wg does. If the public key is already known, the
// existing peer is updated. If another peer has one of the allowed IPs, that allowed IP moves to the new peer. A
// disabled peer never takes a key or an allowed IP from an enabled peer.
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
		b.peers = append(b.peers, known)
		b.byKey[p.PublicKey] = known
	case p.Disabled:
		b.warnf(p.where, warnDisabledKey, &p, known)
		return nil
	case known.Disabled:
		b.warnf(known.where, warnDisabledKey, known, &p)
		*known = p
	default:
		b.warnf(p.where, "%s has the key of %s (%s): they are merged into one peer, with the allowed IPs of the later entry", &p, known, known.where)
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

// merge updates p from a later [Peer] section that has the same public key. The later section's allowed IPs always
// replace those of p. For other settings, p keeps its value if the later section has none.
func (p *peer) merge(later peer) {
	p.allowed = later.allowed
	p.Name = cmp.Or(p.Name, later.Name)
	p.Note = cmp.Or(p.Note, later.Note)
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
	if own := b.byKey[s.PublicKey]; own != nil { // add misses such a peer if the server's key was read after the peers
		b.warnf(own.where, warnOwnKey, own)
		b.remove(own)
	}
	if differ(b.opts.Port, s.Port) {
		s.FormerPort = s.Port
	}
	s.Port = cmp.Or(b.opts.Port, s.Port)
	if s.Port == 0 {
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
	b.Interface = printable.Text(b.Interface)
	s.Interface = b.Interface
	s.Public = printable.Text(s.Public)
	s.Container = inContainer.MatchString(s.Kind)
	b.explainHooks()
	return b.Result, nil
}

// inContainer matches the kinds of server that are distributed as containers with a network of their own.
var inContainer = regexp.MustCompile(`^(wg-easy|linuxserver|wg-access-server)`)

func (b *builder) remove(p *peer) {
	b.holders.release(p)
	delete(b.byKey, p.PublicKey)
	b.peers = slices.DeleteFunc(b.peers, func(q *peer) bool { return q == p })
}

// finishSecrets applies the private key from the options, and records which secrets are still missing.
func (b *builder) finishSecrets() error {
	if given := strings.TrimSpace(b.opts.PrivateKey); given != "" {
		public := b.Server.PublicKey
		if err := b.setPrivateKey("--private-key", given); err != nil {
			return err
		}
		if public != "" && public != b.Server.PublicKey {
			return refusef(b.path, "`wg show INTERFACE private-key` prints the server's key",
				"the given private key is not this server's")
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
	hintPrivateKey = "give it with --private-key file:PATH; `wg show INTERFACE private-key` prints it while the server runs"
	hintRunning    = "save what `wg showconf INTERFACE` prints while the server runs, and add --running FILE"
)

// holders maps each allowed IP to the peer that owns it. The keys have no host bits.
type holders map[netip.Prefix]*peer

func (h holders) release(p *peer) {
	for _, prefix := range h.of(p) {
		delete(h, prefix.Masked())
	}
}

// of returns the allowed IPs of p that no other peer has taken over. It keeps their host bits and removes duplicates.
func (h holders) of(p *peer) (held []netip.Prefix) {
	seen := map[netip.Prefix]bool{}
	for _, prefix := range p.allowed {
		if masked := prefix.Masked(); h[masked] == p && !seen[masked] {
			held = append(held, prefix)
			seen[masked] = true
		}
	}
	return held
}

// claim assigns p's allowed IPs to p. A disabled peer gets only the unassigned ones.
func (b *builder) claim(p *peer) {
	for _, prefix := range p.allowed {
		prefix = prefix.Masked()
		switch holder := b.holders[prefix]; {
		case holder == nil || holder == p:
		case p.Disabled:
			b.warnf(p.where, "%s is disabled and is imported without %s, because %s has the same allowed IP",
				p, prefix, holder)
			continue
		default:
			b.warnf(p.where, "%s loses %s to %s: if two peers list an allowed IP, the last one gets it",
				holder, prefix, p)
		}
		b.holders[prefix] = p
	}
}

func single(a netip.Addr) netip.Prefix { return netip.PrefixFrom(a, a.BitLen()) }

func ipv4First(a, b netip.Addr) int { return cmp.Compare(a.BitLen(), b.BitLen()) }

// usable reports whether a can be the address of a host in the tunnel.
func usable(a netip.Addr) bool { return a.IsGlobalUnicast() && !a.Is4In6() }

func contains(networks []netip.Prefix, a netip.Addr) bool {
	return slices.ContainsFunc(networks, func(n netip.Prefix) bool { return n.Contains(a) })
}

// assignAddresses determines the server's networks, and splits each peer's allowed IPs into addresses and networks.
func (b *builder) assignAddresses() {
	for _, p := range b.peers {
		if p.Disabled {
			b.claim(p)
		}
	}
	if len(b.opts.Addresses) > 0 {
		b.Server.Addresses = b.opts.Addresses
	}
	b.Server.Addresses = b.serverAddresses()
	for _, own := range b.Server.Addresses {
		if p := b.holders[single(own.Addr())]; p != nil {
			b.warnf(p.where, "%s loses %s, which is the server's own address", p, own.Addr())
		}
		b.holders[single(own.Addr())] = &peer{}
	}
	for _, own := range b.Server.Addresses {
		b.claimOtherEnd(own)
	}
	for _, disabled := range []bool{false, true} {
		for _, p := range b.peers {
			if p.Disabled == disabled {
				b.claimHostBits(p)
				p.Addresses, p.Networks = divide(b.holders.of(p), b.Server.Addresses)
			}
		}
	}
}

// otherEnd returns the second host address of a point-to-point link: a /31 (RFC 3021) or /30, or in IPv6 a /127
// (RFC 6164) or /126. For any other prefix it returns the zero address.
func otherEnd(own netip.Prefix) netip.Addr {
	first := own.Masked().Addr()
	switch own.Addr().BitLen() - own.Bits() {
	case 1:
	case 2:
		first = first.Next()
	default:
		return netip.Addr{}
	}
	switch own.Addr() {
	case first:
		return first.Next()
	case first.Next():
		return first
	}
	return netip.Addr{}
}

// claimOtherEnd assigns the other end of a point-to-point link to the peer to which the server routed that address. The
// files of two linked sites often list the whole link as an allowed IP, which is no network behind the peer.
func (b *builder) claimOtherEnd(own netip.Prefix) {
	other := otherEnd(own)
	if !other.IsValid() {
		return
	}
	for bits := other.BitLen(); bits >= 0; bits-- {
		p := b.holders[netip.PrefixFrom(other, bits).Masked()]
		if p == nil {
			continue
		}
		p.allowed = append(p.allowed, single(other))
		b.holders[single(other)] = p
		if b.holders[own.Masked()] == p {
			delete(b.holders, own.Masked())
		}
		return
	}
}

// claimHostBits handles allowed IPs that have host bits: a peer with the allowed IP 10.8.0.2/24 is also assigned the
// address 10.8.0.2. This mistake is common, since it works as long as there is only one peer.
func (b *builder) claimHostBits(p *peer) {
	for _, prefix := range b.holders.of(p) {
		addr := single(prefix.Addr())
		holder := b.holders[addr]
		hasHostBits := prefix != prefix.Masked()
		available := holder == nil || (holder.Disabled && !p.Disabled)
		if hasHostBits && available && contains(b.Server.Addresses, prefix.Addr()) {
			p.allowed = append(p.allowed, addr)
			b.holders[addr] = p
		}
	}
}

// divide splits a peer's allowed IPs into its own addresses and the networks behind it. A single address outside the
// server's networks counts as the peer's own if the peer has no other address of that IP version.
func divide(allowed, server []netip.Prefix) (addrs []netip.Addr, networks []netip.Prefix) {
	inside := func(p netip.Prefix) bool { return p.IsSingleIP() && usable(p.Addr()) && contains(server, p.Addr()) }
	has := map[int]bool{} // keyed by address length in bits
	for _, p := range allowed {
		has[p.Addr().BitLen()] = has[p.Addr().BitLen()] || inside(p)
	}
	for _, p := range allowed {
		if a := p.Addr(); inside(p) || (p.IsSingleIP() && usable(a) && !has[a.BitLen()]) {
			addrs = append(addrs, a)
			has[a.BitLen()] = true
		} else {
			networks = append(networks, p.Masked())
		}
	}
	slices.SortStableFunc(addrs, ipv4First)
	return addrs, networks
}

// serverAddresses returns the server's addresses with their prefix lengths, guessing whatever the files omit.
func (b *builder) serverAddresses() (own []netip.Prefix) {
	const remedy = "if that is wrong, give --address"
	var clients []netip.Addr
	for _, p := range b.peers {
		addrs, _ := divide(b.holders.of(p), b.Server.Addresses)
		clients = append(clients, addrs...)
	}
	for _, p := range b.Server.Addresses {
		if !usable(p.Addr()) {
			b.warnf(b.path, "the server's address %s is left out: it cannot be routed", p)
			continue
		}
		covers := func(n netip.Prefix) bool { return !n.IsSingleIP() && n.Contains(p.Addr()) }
		if p.IsSingleIP() && !slices.ContainsFunc(b.Server.Addresses, covers) {
			wide := enclose(p.Addr(), clients)
			if len(clients) == 0 || slices.ContainsFunc(clients, wide.Contains) {
				p = wide
				b.warnf(b.path, "the server's address has no prefix length: assuming %s; %s", p, remedy)
			}
		}
		if !slices.Contains(own, p) {
			own = append(own, p)
		}
	}
	if len(own) == 0 {
		own = b.guessAddresses(clients)
		for _, p := range own {
			b.warnf(b.path, "the server's address is not specified: assuming %s; %s", p, remedy)
		}
	}
	slices.SortStableFunc(own, func(a, b netip.Prefix) int { return ipv4First(a.Addr(), b.Addr()) })
	return own
}

// guessAddresses returns, for each IP version, the first free address of the network that contains most clients.
func (b *builder) guessAddresses(clients []netip.Addr) (own []netip.Prefix) {
	for _, other := range []func(netip.Addr) bool{netip.Addr.Is6, netip.Addr.Is4} {
		addrs := slices.DeleteFunc(slices.Clone(clients), other)
		if len(addrs) == 0 {
			continue
		}
		slices.SortFunc(addrs, netip.Addr.Compare)
		network := enclose(addrs[(len(addrs)-1)/2], addrs).Masked()
		free := network.Addr().Next()
		for b.holders[single(free)] != nil {
			free = free.Next()
		}
		if network.Contains(free.Next()) {
			own = append(own, netip.PrefixFrom(free, network.Bits()))
		}
	}
	return own
}

// enclose guesses the network prefix of an address. For IPv6 it is /64. For IPv4 it starts at /24 and is widened to
// cover the clients, but not beyond /16. Without that limit, one outlying client could pull networks into the tunnel
// that the old server never routed.
func enclose(a netip.Addr, clients []netip.Addr) netip.Prefix {
	if a.Is6() {
		return netip.PrefixFrom(a, 64)
	}
	bits := 24
	for _, c := range clients {
		for netip.PrefixFrom(a, 16).Contains(c) && !netip.PrefixFrom(a, bits).Contains(c) {
			bits--
		}
	}
	return netip.PrefixFrom(a, bits)
}

// compare checks b against a second description of the same server. It warns about the differences, and copies the
// secrets that only the second description has.
func (b *builder) compare(other *builder) {
	ours, theirs := &b.Server, other.Server
	if differ(ours.PublicKey, theirs.PublicKey) {
		b.warnf(other.path, "the server key in this file is different, and is not imported")
	} else if ours.PrivateKey == "" && theirs.PrivateKey != "" {
		ours.PrivateKey, ours.PublicKey = theirs.PrivateKey, theirs.PublicKey
	}
	if differ(ours.Port, theirs.Port) {
		b.warnf(other.path, "the server has port %d in this file, but port %d is imported",
			theirs.Port, cmp.Or(b.opts.Port, ours.Port))
	}
	for _, q := range other.peers {
		if b.byKey[q.PublicKey] == nil && !q.Disabled {
			b.warnf(q.where, "%s appears only in this file, and is not imported", q)
		}
	}
	for _, p := range b.peers {
		if q := other.byKey[p.PublicKey]; q != nil && !q.Disabled {
			b.comparePeer(p, q, other.holders.sorted(q))
		} else if !p.Disabled {
			b.warnf(p.where, "%s is missing from %s, but is imported and can connect", p, other.path)
		}
	}
}

// differ reports whether a and b are both non-zero and unequal.
func differ[T comparable](a, b T) bool {
	var unknown T
	return a != unknown && b != unknown && a != b
}

func (b *builder) comparePeer(p, q *peer, allowed []netip.Prefix) {
	if p.lacksPSK != "" && q.lacksPSK == "" {
		p.PresharedKey, p.lacksPSK = q.PresharedKey, ""
	}
	if p.Disabled {
		b.warnf(q.where, "%s is enabled in this file, but is imported as disabled (%s)", p, p.where)
		return
	}
	if p.PresharedKey != q.PresharedKey && q.lacksPSK == "" {
		b.warnf(q.where,
			"%s has a different preshared key here: the client can connect only if it uses the key from %s", p, p.where)
	}
	if ours := b.holders.sorted(p); !slices.Equal(ours, allowed) {
		b.warnf(q.where, "%s has the allowed IPs %v here, but %v are imported", p, allowed, ours)
	}
}

// sorted returns p's allowed IPs masked and sorted, for comparison.
func (h holders) sorted(p *peer) []netip.Prefix {
	held := h.of(p)
	for i := range held {
		held[i] = held[i].Masked()
	}
	slices.SortFunc(held, netip.Prefix.Compare)
	return held
}

// applyRunning reads the running server's configuration from path, and adds what the server's files lack: keys, port,
// peers and the peers' last endpoints.
func (b *builder) applyRunning(path string) error {
	running, err := b.parseConf(path)
	if err != nil {
		return err
	}
	if b.scripted {
		b.Server.PrivateKey, b.Server.PublicKey = "", ""
		b.Server.Port = 0
	}
	shared := slices.ContainsFunc(running.peers, func(q *peer) bool { return b.byKey[q.PublicKey] != nil })
	noPeerInCommon := b.Server.PublicKey == "" && len(b.peers) > 0 && !shared
	if differ(b.Server.PublicKey, running.Server.PublicKey) || noPeerInCommon {
		return refusef(running.path, "run `wg showconf` for the interface that you are importing",
			"this is not the same server as %s", b.path)
	}
	// SaveConfig is in Hooks only if it is true
	saves := slices.ContainsFunc(b.Hooks, func(h Hook) bool { return h.Key == "SaveConfig" })
	if b.scripted || saves {
		b.yieldTo(running)
	}
	b.Server.Port = cmp.Or(b.Server.Port, running.Server.Port)
	for _, q := range running.peers {
		p := b.byKey[q.PublicKey]
		if p == nil {
			b.warnf(q.where, "%s is imported: the running server has it, though its files do not", q)
			if err := b.add(*q); err != nil {
				return err
			}
			continue
		}
		if p.PresharedKey == "" && p.lacksPSK == "" && q.PresharedKey != "" {
			b.warnf(q.where,
				"%s gets the preshared key that the running server uses, though the server's files lack that key", p)
			p.PresharedKey = q.PresharedKey
		}
		// never replace a host name: its address may change
		if _, err := netip.ParseAddrPort(p.Endpoint); err == nil || p.Endpoint == "" {
			p.Endpoint = cmp.Or(q.Endpoint, p.Endpoint)
		}
	}
	b.compare(running)
	return nil
}

// yieldTo replaces the peers' allowed IPs, preshared keys and keepalives with the running server's values. It disables
// the peers that the running server does not have.
func (b *builder) yieldTo(running *builder) {
	clear(b.holders)
	for _, p := range b.peers {
		if q := running.byKey[p.PublicKey]; q != nil {
			p.allowed = q.allowed
			p.PresharedKey = q.PresharedKey
			p.Keepalive = q.Keepalive
		} else if !p.Disabled {
			b.warnf(p.where,
				"%s is imported as disabled: the running server lacks it, perhaps because of a hook or `wg set`", p)
			p.Disabled = true
		}
		if !p.Disabled {
			b.claim(p)
		}
	}
}
