package cluster

import (
	"crypto/hkdf"
	"crypto/sha256"
	"slices"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
)

// A device's file lists gateways as backup peers, and a phone's file reaches the cluster only through them. No backup
// has a gateway's own key, so the key of a backup peer is derived from the file's cluster key and a gateway's ID. A
// gateway that replaces another derives it from that gateway's ID, and so answers the same files.
//
// Whoever can derive these keys has the cluster key, and can already pose as the cluster to the same files. An eviction
// replaces them together with that key, and retiring that key retires them.

// maxReplaced bounds model.Gateway.Replaced.
const maxReplaced = 64

// backupPeerKey returns the private key of a backup peer (RFC 5869). Files hold the public key, so the derivation must
// never change.
func (k KeyPair) backupPeerKey(n gateway.ID) model.Key {
	return model.Key(must(hkdf.Key(sha256.New, k.Secret[:], n[:], "gatemesh backup peer v1", len(model.Key{}))))
}

// OwnBackupPeerKeys returns the private keys that are derived from k, and that this gateway answers as a backup peer.
func (s *Store) OwnBackupPeerKeys(k KeyPair) []model.Key {
	keys := []model.Key{k.backupPeerKey(s.node)}
	for _, g := range s.config.Load().gateways() {
		if g.Node == s.node && g.Origin() != s.node {
			keys = append(keys, k.backupPeerKey(g.Origin()))
		}
	}
	return keys
}

// BackupPeerKeys holds the public keys of backup peers, by the cluster's public key and the gateway.
type BackupPeerKeys map[model.Key]map[gateway.ID]model.Key

// BackupPeerKeys returns the derived keys for new files. The result must not be modified.
func (s *configReader) BackupPeerKeys() BackupPeerKeys { return s.config.Load().backupPeerKeys() }

func (c *configSnapshot) deriveBackupPeerKeys() BackupPeerKeys {
	heirs := map[gateway.ID]int{}
	for _, g := range c.gateways() {
		heirs[g.Origin()]++
	}
	all := BackupPeerKeys{}
	for _, k := range c.wireGuardKeys() {
		all[k.Public] = map[gateway.ID]model.Key{}
		for _, g := range c.gateways() {
			origin := g.Origin()
			if heirs[origin] > 1 { // after concurrent replacements; the peers of a file need different keys
				origin = g.Node
			}
			all[k.Public][g.Node] = PublicKeyOf(k.backupPeerKey(origin))
		}
	}
	return all
}

// withReplaced returns model.Gateway.Replaced for the gateway that replaces old.
func withReplaced(old model.Gateway) []gateway.ID {
	all := append(slices.Clone(old.Replaced), old.Node)
	if excess := len(all) - maxReplaced; excess > 0 {
		return slices.Delete(all, 1, 1+excess) // the first is the origin
	}
	return all
}

// replacements returns, for each replaced gateway, the gateway that has its place now.
func (c *configSnapshot) replacements() map[gateway.ID]gateway.ID {
	all := map[gateway.ID]gateway.ID{}
	current := filter(c.gateways(), func(g model.Gateway) bool { return !g.Left })
	for _, g := range current {
		for _, old := range g.Replaced {
			all[old] = g.Node
		}
	}
	for _, g := range current {
		delete(all, g.Node)
	}
	return all
}
