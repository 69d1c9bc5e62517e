package membership

import (
	"crypto/rand"
	"encoding/hex"
	"fmt"
	"net/netip"

	"gatemesh/cluster"
)

// Cluster holds the identity of a cluster. It is fixed when the cluster is created, replicated like any setting, and known only
// to members. Keys that can be rotated are not part of it, see keyrotation.go.
type Cluster struct {
	ID   [16]byte
	Pool netip.Prefix // for new devices, as of this start; the only field that can change, see [cluster.Store.Pool]
	ULA  netip.Prefix // inner IPv6 addresses of devices

	Created, Joined bool // this start created or joined the cluster
}

// Names of the settings.
const (
	settingCluster   = "cluster"
	settingKey       = "key"
	settingGossip    = "gossip"
	settingWireGuard = "wireguard"
	settingULA       = "ula"
)

// ClusterName returns the display name of a cluster: the first half of its ID, in hex.
func ClusterName(id [16]byte) string { return hex.EncodeToString(id[:8]) }

// newCluster returns a cluster with a random ID.
func newCluster(pool netip.Prefix) Cluster {
	c := Cluster{Pool: pool.Masked(), Created: true}
	rand.Read(c.ID[:])
	// RFC 4193, section 3.2.2: fd, 40 random bits, a 16-bit subnet (0).
	ula := [16]byte{0: 0xfd}
	copy(ula[1:6], c.ID[:5])
	c.ULA = netip.PrefixFrom(netip.AddrFrom16(ula), 64)
	return c
}

// settings returns the first settings of a new cluster, with a random gossip key and WireGuard key.
func (c *Cluster) settings(key ClusterKey) map[string][]byte {
	gossip, wireGuard := make([]byte, 32), make([]byte, 32)
	rand.Read(wireGuard)
	rand.Read(gossip)
	return map[string][]byte{
		settingCluster:      c.ID[:],
		settingKey:          key[:],
		settingGossip:       gossip,
		settingWireGuard:    wireGuard,
		cluster.SettingPool: []byte(c.Pool.String()),
		settingULA:          []byte(c.ULA.String()),
	}
}

// checkSame returns an error if a member reports a different cluster ID. id is empty if the member sent none.
func (c *Cluster) checkSame(id []byte) error {
	if len(id) > 0 && string(id) != string(c.ID[:]) {
		return fmt.Errorf("the gateway that answers is in cluster %x, which has the same key", id)
	}
	return nil
}

// LoadCluster reads the cluster that self is a member of. ok is false if self is in no cluster, or if a join was interrupted. A
// gateway whose admission is suspended is still a member.
func LoadCluster(store *cluster.Store, self cluster.GatewayID) (c Cluster, ok bool, err error) {
	a, _, err := store.Admitted(self)
	if err != nil || a.Key == nil {
		return c, false, err
	}
	r, err := store.Keyring()
	if err != nil || len(r.Of(cluster.GossipKey)) == 0 || len(r.Of(cluster.JoinKey)) == 0 && !r.Rotated() {
		return c, false, err
	}
	ok = true
	read := func(name string, parse func([]byte) error) {
		if err != nil || !ok {
			return
		}
		var b []byte
		if b, ok, err = store.Setting(name); err == nil && ok {
			if err = parse(b); err != nil {
				err = fmt.Errorf("setting %q: %w", name, err)
			}
		}
	}
	fixed := func(into []byte) func([]byte) error {
		return func(b []byte) error {
			if copy(into, b) != len(into) {
				return fmt.Errorf("invalid length of %d bytes", len(b))
			}
			return nil
		}
	}
	prefix := func(into *netip.Prefix) func([]byte) error {
		return func(b []byte) (err error) {
			*into, err = netip.ParsePrefix(string(b))
			return err
		}
	}
	read(settingCluster, fixed(c.ID[:]))
	read(settingWireGuard, func([]byte) error { return nil }) // empty once the first key is retired
	read(cluster.SettingPool, prefix(&c.Pool))
	read(settingULA, prefix(&c.ULA))
	return c, ok && err == nil, err
}
