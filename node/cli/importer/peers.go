package importer

import (
	"cmp"
	"net/netip"
	"slices"

	"gatemesh/node/api"
)

// peer is a peer as configured on the old server. Name and Note are not sanitised yet. Addresses and Networks are
// derived later from the allowed field.
type peer struct {
	api.WireGuardPeer
	where        string         // FILE:LINE, or a file and its record
	allowed      []netip.Prefix // allowed IPs as written, including host bits
	lacksPSK     string         // why the preshared key is unknown ("is in FILE, which …"); "" if known or unset
	keepaliveOff bool           // the file explicitly sets Keepalive to 0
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
// replace those of p. For other settings, p keeps its value if the later section has none. That is what `wg setconf`
// of wireguard-tools 1.0.20210914 does with wireguard-go 0.0.20220316.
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

func (b *builder) remove(p *peer) {
	b.holders.release(p)
	delete(b.byKey, p.PublicKey)
	b.peers = slices.DeleteFunc(b.peers, func(q *peer) bool { return q == p })
}

// holders maps each allowed IP to the peer that has it. The keys have no host bits.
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

// sorted returns p's allowed IPs masked and sorted, for comparison.
func (h holders) sorted(p *peer) []netip.Prefix {
	held := h.of(p)
	for i := range held {
		held[i] = held[i].Masked()
	}
	slices.SortFunc(held, netip.Prefix.Compare)
	return held
}
