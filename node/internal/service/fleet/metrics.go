package fleet

import (
	"gatemesh/cluster/model"
	"gatemesh/node/internal/monitor/metrics"
)

// WatchedMetrics returns the metrics of the branches and of the devices that are always on. It keeps the pings going
// that measure their lines.
func (s *Service) WatchedMetrics() (all []metrics.Watched) {
	report := s.cfg.Silence.Report()
	watched := s.cfg.Silence.Watched()
	s.cfg.SessionStats.Ping(watched)
	for _, d := range watched {
		_, connected := s.cfg.SessionStats.ConnectedAt(d.Key)
		b := s.store.BranchOf(d.Key)
		w := metrics.Watched{
			Name:     d.Name,
			Key:      model.KeyString(d.Key),
			Branch:   b.Name,
			Up:       connected && !isSilent(d.Key, report),
			Expected: d.IsAlwaysOn() && !s.cfg.SessionStats.LastHandshake(d.Key).IsZero(),
			Line:     s.cfg.SessionStats.Line(d.Key),
		}
		if b.HasStandby() {
			w.Role = "primary"
			if d.Key == b.Standby.Key {
				w.Role = "standby"
			}
			w.Active = w.Up && s.cfg.Routers.Active(b) == d.Key
		}
		all = append(all, w)
	}
	return all
}
