package fleet

import (
	"context"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/node/api"
	"gatemesh/node/internal/monitor/devices"
	"gatemesh/node/internal/monitor/history"
)

// totalsPeriod is the period of api.Device.RxBytes and TxBytes.
const totalsPeriod = 24 * time.Hour

// AddTotals sets the RxBytes and TxBytes of devices.
func (s *Service) AddTotals(ctx context.Context, list []api.Device, stats devices.Stats) {
	keys := make([]model.Key, len(list))
	for i, d := range list {
		keys[i], _ = model.ParseKey(d.ID) // the ID was made from a key
	}
	for i, t := range s.totals(ctx, keys, stats) {
		list[i].RxBytes, list[i].TxBytes = t.Rx, t.Tx
	}
}

// totals returns the traffic of devices in the last totalsPeriod. The history may get small amounts only after minutes,
// so they are taken from stats. It gets larger amounts within seconds, and may have them already.
func (s *Service) totals(ctx context.Context, list []model.Key, stats devices.Stats) []history.Total {
	all := s.recordedTotals(ctx, list)
	for i, t := range all {
		rx, tx := stats.Unrecorded(t.Device)
		all[i].Rx += min(rx, history.MaxUnrecorded)
		all[i].Tx += min(tx, history.MaxUnrecorded)
	}
	return all
}

// recordedTotals returns the history's part of totals, or zeros if the history waits for a faulty disk.
func (s *Service) recordedTotals(ctx context.Context, list []model.Key) []history.Total {
	read := make(chan []history.Total, 1)
	s.historyReads.Call(func() struct{} {
		read <- s.cfg.History.Totals(ctx, list, s.cfg.Now().Add(-totalsPeriod))
		return struct{}{}
	}, s.hasDiskFault)
	if len(read) > 0 {
		return <-read
	}
	zeros := make([]history.Total, len(list))
	for i, key := range list {
		zeros[i].Device = key
	}
	return zeros
}

// trafficOfAll returns the sum of RxBytes and TxBytes for each device. With thousands of devices it may be some seconds
// old. The map is shared.
func (s *Service) trafficOfAll(ctx context.Context, stats devices.Stats) (map[model.Key]uint64, error) {
	return s.traffic.Get(ctx, nil, 0, func() (map[model.Key]uint64, error) {
		all := map[model.Key]uint64{}
		for _, t := range s.totals(ctx, s.deviceKeys(), stats) {
			all[t.Device] = t.Rx + t.Tx
		}
		return all, context.Cause(ctx)
	})
}

func (s *Service) deviceKeys() []model.Key {
	return s.store.DevicesWhere(func(*model.DeviceRecord) bool { return true })
}

// BusiestDevices returns History.Busiest for a query. Such queries read all devices' rows, so they run one at a time.
// On error it also returns what it could read.
func (s *Service) BusiestDevices(
	ctx context.Context, want api.HistoryQuery, q history.Query,
) ([]api.DeviceTraffic, error) {
	return s.busiest.Get(ctx, want, 0, func() (all []api.DeviceTraffic, err error) {
		totals, err := s.cfg.History.Busiest(ctx, q, s.deviceKeys(), want.Top)
		for _, t := range totals {
			row := api.DeviceTraffic{Rx: t.Rx, Tx: t.Tx}
			if d, err := s.store.DeviceRecord(t.Device); err == nil {
				row.Name = d.Name
				row.ID = model.KeyString(d.Key)
			}
			all = append(all, row)
		}
		return all, err
	})
}

func (s *Service) hasDiskFault() bool { return s.store.DiskHealth().Fault() != nil }
