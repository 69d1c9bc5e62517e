package session

import (
	"context"
	"maps"
	"net/netip"

	"golang.org/x/time/rate"

	"gatemesh/cluster"
	"gatemesh/vpn"
)

// After a total loss, running devices keep sending to the gateway that served them last, whose address may never answer again.
// So a backup has their addresses, and the gateway that is restored from it calls them there.

// restoredCalls is how often each of these devices is called, callRetry apart.
const restoredCalls = 10

// Endpoints returns the UDP addresses of the devices that have a session anywhere. The caller owns the map.
func (m *Manager) Endpoints() map[cluster.Key]netip.AddrPort {
	all := map[cluster.Key]netip.AddrPort{}
	for row := range m.table.Owned() {
		if row.Endpoint.IsValid() && !vpn.IsStream(row.Endpoint) {
			all[row.Device] = row.Endpoint
		}
	}
	return all
}

// CallRestored calls devices at these addresses until a gateway serves them, for about a minute. It takes the map over, and
// returns an error only if ctx has ended.
func (m *Manager) CallRestored(ctx context.Context, endpoints map[cluster.Key]netip.AddrPort) error {
	rounds := rate.NewLimiter(rate.Every(callRetry), 1)
	calls := rate.NewLimiter(rate.Every(callInterval/callBatch), callBatch)
	for attempt := 0; attempt < restoredCalls && len(endpoints) > 0; {
		if err := rounds.Wait(ctx); err != nil {
			return err
		}
		if !m.Ready() || m.cfg.Silenced() {
			continue
		}
		maps.DeleteFunc(endpoints, func(k cluster.Key, _ netip.AddrPort) bool {
			row, owned := m.table.Owner(k)
			return owned && m.lives(row.Owner)
		})
		for k, at := range endpoints {
			if err := calls.Wait(ctx); err != nil {
				return err
			}
			m.callEndpoint(ctx, k, at.String(), attempt)
		}
		attempt++
	}
	return nil
}
