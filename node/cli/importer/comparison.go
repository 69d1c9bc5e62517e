package importer

import (
	"cmp"
	"net/netip"
	"slices"
)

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
