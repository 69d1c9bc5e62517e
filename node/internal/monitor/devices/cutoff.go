package devices

import (
	"time"

	"gatemesh/cluster/model"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/node/internal/peers"
	"gatemesh/node/internal/session/core"
	"gatemesh/vpn"
)

const (
	// returnTime is how long the devices of a lost gateway have to show up at another. Even an idle device sends a
	// keepalive in that time.
	returnTime = core.SilentAfter
	// cutOffLife ends the report of a device that never returns, as after the removal of its gateway.
	cutOffLife = outageLife
)

// findCutOff returns the devices that were connected when their gateway went down, and that no running gateway has
// heard since. The value is that gateway. It reads the sessions only while a gateway is down.
func (m *SilenceMonitor) findCutOff() map[model.Key]gateway.ID {
	lost := map[gateway.ID]time.Time{} // by the store's clock
	now := m.cfg.Store.Now()
	for _, g := range m.cfg.Peers.View().Where(peers.Gateway.Down) {
		if age := time.Since(g.Since); age >= returnTime && age < cutOffLife {
			lost[g.ID] = now.Add(-age)
		}
	}
	if len(lost) == 0 {
		return nil
	}
	cutOff := map[model.Key]gateway.ID{}
	for _, row := range m.cfg.Table.ConfirmedWhere(func(row placement.Session) bool { return !lostWith(row, lost).IsZero() }) {
		if _, connected := m.cfg.ConnectedAt(row.Device); connected { // its virtual address has moved
			continue
		}
		if d, err := m.cfg.Store.DeviceRecord(row.Device); err == nil && m.admits(d) {
			cutOff[row.Device] = lostWith(row, lost)
		}
	}
	return cutOff
}

// lostWith returns the lost gateway on which the row's device depended until that gateway went down, or zero.
func lostWith(row placement.Session, lost map[gateway.ID]time.Time) gateway.ID {
	for _, id := range [...]gateway.ID{row.Proxy, row.Gateway} {
		at, is := lost[id]
		switch {
		case !is:
		case at.Sub(row.Handshake) > vpn.RejectAfterTime: // its keys had expired
		case row.Handshake.After(at.Add(returnTime)): // it was heard later, so another gateway has the proxy's address
		case !row.Silent.IsZero() && at.Sub(row.Silent) >= recordAfter: // it had fallen silent before
		default:
			return id
		}
	}
	return gateway.ID{}
}
