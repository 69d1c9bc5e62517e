package cluster

import (
	"context"
	"encoding/binary"
	"fmt"
	"slices"
	"time"

	"gatemesh/cluster/crdt"
	"gatemesh/cluster/model"
)

const (
	// contactsPerWrite limits the devices in one transaction of SaveContacts, so that other writes do not wait long.
	contactsPerWrite = 2048
	// routeRefresh is how far the stored time of a route's last handshake may lag. An unchanged route is written no
	// more often.
	routeRefresh = time.Hour
)

// replacesRoute reports whether r is worth a write to a disk that has the stored route.
func replacesRoute(r model.LastRoute, stored model.LastRoute) bool {
	return r.Endpoint != stored.Endpoint || r.Local != stored.Local || r.Entry != stored.Entry ||
		r.Handshake.Sub(stored.Handshake).Abs() >= routeRefresh
}

func lastRouteKey(k model.Key) []byte { return crdt.KeyAt(atLastRoute, k[:]) }

// SaveContacts stores the contacts of devices. It ignores devices that do not exist, and does not write to the disk if
// nothing changes. Removing a device or replacing its key removes its contact.
func (s *Store) SaveContacts(ctx context.Context, contacts map[model.Key]model.Contact) error {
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
func (s *Store) changedContacts(contacts map[model.Key]model.Contact) (changed []model.Key, err error) {
	err = s.View(func(txn snapshot) error {
		for k, c := range contacts {
			s.devices.mu.RLock()
			changes := c.Received.After(s.devices.timestamp(k).received)
			s.devices.mu.RUnlock()
			if !changes {
				if changes, err = changesRoute(c, txn, k); err != nil {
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
func (t *tx) saveContact(k model.Key, c model.Contact, committed *deviceTable, now time.Time) error {
	committed.mu.RLock()
	exists := committed.byKey.Get(k) != nil
	known := committed.timestamp(k).received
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
		exists = ids != nil
		known = decodeReceived(b)
	}
	if !exists {
		return nil
	}
	if c.Received.After(known) {
		t.SetKey(timestampKey(k), binary.AppendVarint(encodeReceived(c.Received), now.Unix()))
	}
	changes, err := changesRoute(c, t, k)
	if changes && c.Ended {
		t.DeleteKey(lastRouteKey(k))
	} else if changes {
		t.SetKey(lastRouteKey(k), must(encoder.Marshal(c.Route)))
	}
	return err
}

// changesRoute reports whether c replaces or deletes the stored route of a device.
func changesRoute(c model.Contact, r reader, k model.Key) (bool, error) {
	if !c.Ended && !c.Route.Endpoint.IsValid() {
		return false, nil
	}
	stored, err := r.Get(lastRouteKey(k))
	if c.Ended || err != nil {
		return stored != nil, err
	}
	return replacesRoute(c.Route, decodeLastRoute(stored)), nil
}

// decodeLastRoute returns the zero route for a missing or malformed value.
func decodeLastRoute(b []byte) (r model.LastRoute) {
	if decoder.Unmarshal(b, &r) != nil {
		return model.LastRoute{}
	}
	return r
}

// LastRoutes reads the routes that SaveContacts has stored. The caller owns the map.
func (s *Store) LastRoutes() (map[model.Key]model.LastRoute, error) {
	routes := map[model.Key]model.LastRoute{}
	err := s.View(func(txn snapshot) (err error) {
		it := txn.NewIterator(crdt.Prefixed([]byte{atLastRoute}))
		defer it.Close()
		for it.Rewind(); it.Valid() && err == nil; it.Next() {
			var k model.Key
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
