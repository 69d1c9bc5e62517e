package importer

import (
	"cmp"
	"net/netip"
	"slices"
)

// compare warns about differences between b and another description of the same server, and copies from other the secrets that b
// lacks.
func (b *builder) compare(other *builder) {
	ours, theirs := &b.Server, other.Server
	if differ(ours.PublicKey, theirs.PublicKey) {
		b.warnf(other.path, "the server has another key here, which is not imported")
	} else if ours.PrivateKey == "" && theirs.PrivateKey != "" {
		ours.PrivateKey, ours.PublicKey = theirs.PrivateKey, theirs.PublicKey
	}
	if differ(ours.Port, theirs.Port) {
		b.warnf(other.path, "the server has port %d here, but %d is imported", theirs.Port, cmp.Or(b.opts.Port, ours.Port))
	}
	for _, q := range other.peers {
		if b.byKey[q.PublicKey] == nil && !q.Disabled {
			b.warnf(q.where, "%s is only here, and is not imported", q)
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
		b.warnf(q.where, "%s is enabled here, but is imported as disabled (%s)", p, p.where)
		return
	}
	if p.PresharedKey != q.PresharedKey && q.lacksPSK == "" {
		b.warnf(q.where, "%s differs in its preshared key: the client connects only if it agrees with %s", p, p.where)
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

// applyRunning adds what the running server has and its files lack: keys, port, peers and their last endpoints.
func (b *builder) applyRunning(path string) error {
	running, err := b.parseConf(path)
	if err != nil {
		return err
	}
	if b.scripted {
		b.Server.PrivateKey, b.Server.PublicKey, b.Server.Port = "", "", 0
	}
	shared := slices.ContainsFunc(running.peers, func(q *peer) bool { return b.byKey[q.PublicKey] != nil })
	if differ(b.Server.PublicKey, running.Server.PublicKey) || b.Server.PublicKey == "" && len(b.peers) > 0 && !shared {
		return refusef(running.path, "give `wg showconf` the interface that is imported", "this is not the same server as %s", b.path)
	}
	saves := slices.ContainsFunc(b.Hooks, func(h Hook) bool { return h.Key == "SaveConfig" }) // listed only if it is true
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
			b.warnf(q.where, "%s gets the preshared key that the running server demands, though its files lack it", p)
			p.PresharedKey = q.PresharedKey
		}
		if _, err := netip.ParseAddrPort(p.Endpoint); err == nil || p.Endpoint == "" { // keep a host name: its address may change
			p.Endpoint = cmp.Or(q.Endpoint, p.Endpoint)
		}
	}
	b.compare(running)
	return nil
}

// yieldTo replaces the peers' allowed IPs, preshared keys and keepalives with those of the running server, and disables the
// peers that it lacks.
func (b *builder) yieldTo(running *builder) {
	clear(b.holders)
	for _, p := range b.peers {
		if q := running.byKey[p.PublicKey]; q != nil {
			p.allowed, p.PresharedKey, p.Keepalive = q.allowed, q.PresharedKey, q.Keepalive
		} else if !p.Disabled {
			b.warnf(p.where, "%s is imported as disabled: the running server lacks it, perhaps because of a hook or `wg set`", p)
			p.Disabled = true
		}
		if !p.Disabled {
			b.claim(p)
		}
	}
}
