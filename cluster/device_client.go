package cluster

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
)

// fieldClient is a Client in CBOR. Administrators do not write it, so it appears neither in conflicts nor in the audit log.
const fieldClient = "client"

// Client describes the client program on a device, which tracks the cluster's configuration. Its strings are single printable
// lines.
type Client struct {
	Version  string          `cbor:"1,keyasint,omitempty"`
	OS       string          `cbor:"2,keyasint,omitempty"`
	Hostname string          `cbor:"3,keyasint,omitempty"`
	Backups  []BackupGateway `cbor:"4,keyasint,omitempty"` // in the last configuration that it has acknowledged
}

// Equal reports whether c equals other, which may be nil.
func (c Client) Equal(other *Client) bool {
	return other != nil && c.Version == other.Version && c.OS == other.OS && c.Hostname == other.Hostname &&
		slices.Equal(c.Backups, other.Backups)
}

// decodeClient decodes fieldClient. It returns nil if b is empty or malformed.
func decodeClient(b []byte) *Client {
	if len(b) == 0 {
		return nil
	}
	c := new(Client)
	if decoder.Unmarshal(b, c) != nil || len(c.Backups) > MaxBackups || new(Details).parseNote(c.Version+c.OS+c.Hostname) != nil {
		return nil
	}
	return c
}

// SetClients records the clients of devices; nil removes a record. It skips devices that are gone, and records that are
// unchanged.
func (s *Store) SetClients(ctx context.Context, byDevice map[Key]*Client) error {
	return s.updateEach(ctx, slices.Collect(maps.Keys(byDevice)), func(t *tx, device Key) error {
		if _, err := t.aliveDevice(device); errors.Is(err, ErrNotFound) {
			return nil
		} else if err != nil {
			return err
		}
		if byDevice[device] == nil {
			return t.PutChanged(deviceRef(device), map[string][]byte{fieldClient: nil})
		}
		b, err := encoder.Marshal(byDevice[device])
		if err != nil {
			return fmt.Errorf("encode client: %w", err)
		}
		return t.PutChanged(deviceRef(device), map[string][]byte{fieldClient: b})
	})
}

// SettingClientBalancers assigns load balancers to tags; see ParseBalancers.
const SettingClientBalancers = "client-balancers"

const maxBalancers = 256

// Balancer is the endpoint that the clients of devices with a tag try first.
type Balancer struct{ Tag, Endpoint string }

// Balancers is ordered by precedence, and has at most one entry per tag.
type Balancers []Balancer

// ParseBalancers reads a list such as "kiosk=lb.example.org:51820, sales=192.0.2.1:51820".
func ParseBalancers(s string) (all Balancers, err error) {
	entries := splitList(s)
	if len(entries) > maxBalancers {
		return nil, fmt.Errorf("%d balancers are more than %d", len(entries), maxBalancers)
	}
	for _, entry := range entries {
		tag, endpoint, _ := strings.Cut(entry, "=")
		_, notIP := netip.ParseAddrPort(endpoint)
		if new(Details).parseEndpoint(endpoint) != nil || strings.Contains(endpoint, "%") || endpoint[0] == '[' && notIP != nil {
			return nil, fmt.Errorf("%.80q is not TAG=HOST:PORT", entry)
		}
		if err := CheckTag(tag); err != nil {
			return nil, err
		}
		if slices.ContainsFunc(all, func(b Balancer) bool { return b.Tag == tag }) {
			return nil, fmt.Errorf("the tag %s is listed twice", tag)
		}
		all = append(all, Balancer{tag, endpoint})
	}
	return all, nil
}

// For returns the endpoint of the first balancer that matches one of tags, or "".
func (all Balancers) For(tags Tags) string {
	if i := slices.IndexFunc(all, func(b Balancer) bool { return tags.Has(b.Tag) }); i >= 0 {
		return all[i].Endpoint
	}
	return ""
}
