package session

import (
	"context"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/loop"
)

const (
	// timestampInterval is the time between saves. If all gateways crash, an initiation accepted within this time can be
	// replayed afterwards.
	timestampInterval = time.Second
	timestampTimeout  = 5 * time.Second // of one write
	// rowLife is how long the session table keeps rows that nobody renews: their timestamps protect against replays.
	rowLife        = 7 * 24 * time.Hour
	expireInterval = time.Minute
)

// timestampLoop saves the greatest TAI64N timestamp that any gateway has received from each device, so that old initiations are
// still refused after all gateways restart. It also expires session table rows and alarms.
func (m *Manager) timestampLoop(ctx context.Context) error {
	tick, expire := loop.After(timestampInterval), loop.After(expireInterval)
	var written, awake <-chan struct{} // nil unless tick is slowed down for single-gateway mode
	for failed := false; ; {
		select {
		case <-ctx.Done():
			return nil
		case <-expire:
			expire = loop.After(expireInterval)
			m.table.Expire(m.now().Add(-rowLife))
			m.symptoms.expire(time.Now())
			m.steering.tidy(m.now())
			continue
		case <-written:
		case <-awake:
		case <-tick:
		}
		tick, written, awake = loop.After(timestampInterval), nil, nil
		m.endAlarms()
		timestamps := m.table.RisenTimestamps()
		if len(timestamps) == 0 && m.mesh.IsSingleGateway() {
			tick, written, awake = loop.After(loop.Period), m.rowWritten, m.mesh.SingleGatewayEnded()
		}
		err := m.saveTimestamps(ctx, timestamps)
		if err != nil && !failed && ctx.Err() == nil {
			m.log.Error("cannot save the devices' timestamps", "err", err)
		}
		failed = err != nil
	}
}

func (m *Manager) saveTimestamps(ctx context.Context, timestamps map[cluster.Key]cluster.Received) error {
	if len(timestamps) == 0 {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, timestampTimeout)
	defer cancel()
	err := m.store.SaveTimestamps(ctx, timestamps)
	if err != nil {
		m.table.KeepRisen(timestamps)
	}
	return err
}
