package cluster

import (
	"context"
	"net/netip"

	"gatemesh/cluster/crdt"
)

// fieldReserved in a gateway's entry lists what its host needs outside the tunnel, separated by spaces.
const fieldReserved = "reserved"

// MaxReserved is the number of prefixes that one gateway can reserve.
const MaxReserved = 256

// Reserve replaces the addresses that this gateway's host needs for itself. No gateway gives them to a device until
// this one has departed; a device that has one keeps it. Prefixes beyond MaxReserved are ignored.
func (s *Store) Reserve(ctx context.Context, prefixes []netip.Prefix) error {
	r, value := gatewayRef(s.node), []byte(joinPrefixes(prefixes[:min(len(prefixes), MaxReserved)], " "))
	return s.update(ctx, func(t *tx) error { return t.PutChanged(r, map[string][]byte{fieldReserved: value}) })
}

// reservations maps prefixes to the name of a gateway that has reserved them.
type reservations map[netip.Prefix]string

// holder returns the name of a gateway that has reserved an address, and whether there is one.
func (all reservations) holder(a netip.Addr) (string, bool) {
	for p, name := range all {
		if p.Contains(a) {
			return name, true
		}
	}
	return "", false
}

// reservations returns those of all members, as committed.
func (t *tx) reservations() (reservations, error) {
	if t.ofHosts != nil {
		return t.ofHosts, nil
	}
	v, err := readEvictionEffects(t.Committed())
	if err != nil {
		return nil, err
	}
	t.ofHosts = reservations{}
	return t.ofHosts, crdt.EachIn(t.Committed(), kindGateway, func(id []byte, e *entity) error {
		if len(id) != len(GatewayID{}) || len(e.Value(fieldReserved)) == 0 {
			return nil
		}
		if gone, err := v.departed(t.Committed(), GatewayID(id)); err != nil || gone {
			return err
		}
		for _, p := range splitPrefixes(e.Value(fieldReserved)) {
			t.ofHosts[p] = string(e.Value(fieldName))
		}
		return nil
	})
}
