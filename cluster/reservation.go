package cluster

import (
	"context"
	"net/netip"

	"gatemesh/cluster/crdt"
)

// fieldReserved in a gateway's record lists the prefixes that its host uses outside the tunnel, separated by spaces.
const fieldReserved = "reserved"

// MaxReserved is the number of prefixes that one gateway can reserve.
const MaxReserved = 256

// Reserve replaces the prefixes that this gateway's host needs for itself. While this gateway is a member, no device is
// allocated an address in them; existing devices keep theirs. Prefixes beyond MaxReserved are ignored.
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

// reservations returns the committed reservations of all members.
func (t *tx) reservations() (reservations, error) {
	if t.hostReservations != nil {
		return t.hostReservations, nil
	}
	v, err := readEvictionEffects(t.Committed())
	if err != nil {
		return nil, err
	}
	t.hostReservations = reservations{}
	return t.hostReservations, crdt.EachIn(t.Committed(), kindGateway, func(id []byte, e *entity) error {
		if len(id) != len(GatewayID{}) || len(e.Value(fieldReserved)) == 0 {
			return nil
		}
		if gone, err := v.departed(t.Committed(), GatewayID(id)); err != nil || gone {
			return err
		}
		for _, p := range splitPrefixes(e.Value(fieldReserved)) {
			t.hostReservations[p] = string(e.Value(fieldName))
		}
		return nil
	})
}
