package agent

import (
	"errors"
	"fmt"
	"slices"

	"gatemesh/internal/epoch"
	"gatemesh/vpn/agent/control"
)

// An evicted gateway still has the cluster's old WireGuard key, so a handshake does not prove that a gateway is a member. The client
// therefore keeps the chain of epochs from its first configuration, which pins the cluster's signing key, and only ever extends it.

var (
	errOldEpoch    = errors.New("the gateway lacks an eviction or a replacement of keys that this client has seen")
	errUnsignedKey = errors.New("the cluster's signing key has not signed the new WireGuard key")
)

// verify returns a configuration with the chain that the client is to keep, or an error if the client must not follow the
// configuration at all.
func (s *State) verify(c control.Config) (control.Config, error) {
	pinned, err := epoch.Load(s.Config.Epochs)
	if err != nil {
		return c, fmt.Errorf("the saved epochs: %w", err)
	}
	chain, ignored, err := pinned.Merge(c.Epochs)
	if err == nil && len(ignored) > 0 {
		err = ignored[0].Reason
	}
	theirs, malformed := epoch.Load(c.Epochs)
	if err := errors.Join(err, malformed); err != nil {
		return c, fmt.Errorf("an epoch of the gateway: %w", err)
	}
	if slices.ContainsFunc(chain.Renewals(), func(e *epoch.Epoch) bool { return theirs.Find(e.ID) == nil }) {
		return c, errOldEpoch
	}
	known := c.ClusterKey == s.Config.ClusterKey || s.Config.ClusterKey == [32]byte{} // the enrol key's pin vouches for a first key
	if !known && !slices.Contains(chain.WireGuardKeys(), c.ClusterKey) {
		return c, errUnsignedKey
	}
	c.Epochs = chain.Encode()
	return c, nil
}
