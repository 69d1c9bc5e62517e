package cluster

import (
	"context"
	"encoding/binary"
	"fmt"
	"net/netip"
	"slices"
	"time"

	"gatemesh/cluster/crdt"
	"gatemesh/internal/gateway"
)

const (
	// contactsPerWrite limits the devices in one transaction of SaveContacts, so that other writes do not wait long.
	contactsPerWrite = 2048
	// routeRefresh is how far the stored time of a route's last handshake may lag. An unchanged route is written no more often.
	routeRefresh = time.Hour
)

// LastRoute is where a connected device was last heard.
type LastRoute struct {
	Endpoint  netip.AddrPort `cbor:"1,keyasint"` // the device's address, as the entry gateway sees it
	Local     netip.Addr     `cbor:"2,keyasint"` // the address that the device sends to; invalid: unknown
	Entry     gateway.ID     `cbor:"3,keyasint"` // the gateway that the device sends to; zero for a route from a backup
	Handshake time.Time      `cbor:"4,keyasint"` // once stored, it lags behind the device's last handshake by up to an hour
}

// replaces reports whether r is worth a write to a disk that has the stored route.
func (r LastRoute) replaces(stored LastRoute) bool {
	return r.Endpoint != stored.Endpoint || r.Local != stored.Local || r.Entry != stored.Entry ||
		r.Handshake.Sub(stored.Handshake).Abs() >= routeRefresh
}

// Contact is what a gateway stores about a device's handshakes, on its own disk only. The zero value changes nothing.
type Contact struct {
	Received Received  // for recognizing replayed initiations after a restart; ignored unless it supersedes the stored value
	Route    LastRoute // for reaching the device after a restart; ignored if its endpoint is invalid
	Ended    bool      // the device's session has ended, so the stored route is deleted
}

func lastRouteKey(k Key) []byte { return crdt.KeyAt(atLastRoute, k[:]) }

// SaveContacts stores the contacts of devices. It ignores devices that do not exist, and does not write to the disk if nothing
// changes. Removing a device or replacing its key removes its contact.
func (s *Store) SaveContacts(ctx context.Context, contacts map[Key]Contact) error {
	changed, err := s.changedContacts(contacts) // even an empty transaction would write the clock's ceiling
	if err != nil {
		return err
	}
	now := s.now()
	for keys := range slices.Chunk(changed, contactsPerWrite) {
		err := s.submit(ctx, func(t *tx) error {
			for _, k := range keys {
				if err := t.saveContact(k, contacts[k], &s.devices, now); err != nil {
					return err
				}
			}
			return nil
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// changedContacts returns the devices whose contacts differ from the committed state.
func (s *Store) changedContacts(contacts map[Key]Contact) (changed []Key, err error) {
	err = s.View(func(txn snapshot) error {
		for k, c := range contacts {
			s.devices.mu.RLock()
			changes := c.Received.After(s.devices.received[k])
			s.devices.mu.RUnlock()
			if !changes {
				if changes, err = c.changesRoute(txn, k); err != nil {
					return err
				}
			}
			if changes {
				changed = append(changed, k)
			}
		}
		return nil
	})
	return changed, err
}

// saveContact stores a device's route, and its timestamp followed by the current time.
func (t *tx) saveContact(k Key, c Contact, committed *deviceTable, now time.Time) error {
	committed.mu.RLock()
	exists, known := committed.byKey[k] != nil, committed.received[k]
	committed.mu.RUnlock()
	if t.Uncommitted(keyIndexKey(k)) || t.Uncommitted(timestampKey(k)) {
		ids, err := t.Get(keyIndexKey(k))
		if err != nil {
			return err
		}
		b, err := t.Get(timestampKey(k))
		if err != nil {
			return err
		}
		exists, known = ids != nil, decodeReceived(b)
	}
	if !exists {
		return nil
	}
	if c.Received.After(known) {
		t.SetKey(timestampKey(k), binary.AppendVarint(c.Received.encode(), now.Unix()))
	}
	changes, err := c.changesRoute(t, k)
	if changes && c.Ended {
		t.DeleteKey(lastRouteKey(k))
	} else if changes {
		t.SetKey(lastRouteKey(k), must(encoder.Marshal(c.Route)))
	}
	return err
}

// changesRoute reports whether c replaces or deletes the stored route of a device.
func (c Contact) changesRoute(r reader, k Key) (bool, error) {
	if !c.Ended && !c.Route.Endpoint.IsValid() {
		return false, nil
	}
	stored, err := r.Get(lastRouteKey(k))
	if c.Ended || err != nil {
		return stored != nil, err
	}
	return c.Route.replaces(decodeLastRoute(stored)), nil
}

// decodeLastRoute returns the zero route for a missing or malformed value.
func decodeLastRoute(b []byte) (r LastRoute) {
	if decoder.Unmarshal(b, &r) != nil {
		return LastRoute{}
	}
	return r
}

// LastRoutes reads the routes that SaveContacts has stored. The caller owns the map.
func (s *Store) LastRoutes() (map[Key]LastRoute, error) {
	routes := map[Key]LastRoute{}
	err := s.View(func(txn snapshot) (err error) {
		it := txn.NewIterator(crdt.Prefixed([]byte{atLastRoute}))
		defer it.Close()
		for it.Rewind(); it.Valid() && err == nil; it.Next() {
			var k Key
			copy(k[:], it.Item().Key()[1:])
			err = it.Item().Value(func(b []byte) error { routes[k] = decodeLastRoute(b); return nil })
		}
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("read the last routes of devices: %w", err)
	}
	return routes, nil
}
