package service

import (
	"context"
	"slices"
	"strings"

	"gatemesh/node/api"
	"gatemesh/node/internal/monitor/alert"
)

// ListAlerts implements [api.ListAlerts].
func (s *Service) ListAlerts(_ context.Context, q api.AlertQuery) ([]api.ClusterAlert, error) {
	return s.running.Load().Alerts.List(q)
}

// ListAlertRules implements [api.ListAlertRules].
func (s *Service) ListAlertRules(context.Context) ([]api.AlertRule, error) {
	return s.running.Load().Alerts.Rules()
}

// ChangeAlertRule implements [api.ChangeAlertRule].
func (s *Service) ChangeAlertRule(ctx context.Context, name string, c api.AlertRuleChange) (api.AlertRule, error) {
	return s.running.Load().Alerts.ChangeRule(ctx, name, c)
}

// ListReceivers implements [api.ListReceivers].
func (s *Service) ListReceivers(context.Context) ([]api.Receiver, error) {
	return s.running.Load().Alerts.Receivers()
}

// AddReceiver implements [api.AddReceiver].
func (s *Service) AddReceiver(ctx context.Context, n api.NewReceiver) (api.Receiver, error) {
	if err := s.cfg.Outbound.CheckURL(n.URL); err != nil {
		return api.Receiver{}, err
	}
	err := s.doOnce(ctx, func(ctx context.Context) error { return s.running.Load().Alerts.AddReceiver(ctx, n) })
	if err != nil {
		return api.Receiver{}, err
	}
	return s.writtenReceiver(ctx, n.Name)
}

// ChangeReceiver implements [api.ChangeReceiver].
func (s *Service) ChangeReceiver(ctx context.Context, name string, c api.ReceiverChange) (api.Receiver, error) {
	if err := checkSameName("receiver", name, c.Name); err != nil {
		return api.Receiver{}, err
	}
	if c.URL != nil {
		if err := s.cfg.Outbound.CheckURL(*c.URL); err != nil {
			return api.Receiver{}, err
		}
	}
	err := s.doOnce(ctx, func(ctx context.Context) error {
		return s.running.Load().Alerts.ChangeReceiver(ctx, name, c)
	})
	if err != nil {
		return api.Receiver{}, err
	}
	return s.writtenReceiver(ctx, name)
}

// writtenReceiver returns a receiver that was just added or changed.
func (s *Service) writtenReceiver(ctx context.Context, name string) (api.Receiver, error) {
	all, err := s.ListReceivers(ctx)
	if i := slices.IndexFunc(all, func(r api.Receiver) bool { return r.Name == name }); i >= 0 {
		return all[i], nil
	}
	return api.Receiver{Name: name}, err // removed concurrently
}

// RemoveReceiver implements [api.RemoveReceiver].
func (s *Service) RemoveReceiver(ctx context.Context, name string) error {
	return s.doOnce(ctx, func(ctx context.Context) error { return s.running.Load().Alerts.RemoveReceiver(ctx, name) })
}

// TestReceivers implements [api.TestReceivers].
func (s *Service) TestReceivers(ctx context.Context, t api.ReceiverTest) ([]api.Check, error) {
	return s.running.Load().Alerts.Test(ctx, t.Receiver)
}

// ListSilences implements [api.ListSilences].
func (s *Service) ListSilences(context.Context) ([]api.Silence, error) {
	return s.running.Load().Alerts.Silences()
}

// AddSilence implements [api.AddSilence].
func (s *Service) AddSilence(ctx context.Context, n api.NewSilence) (api.Silence, error) {
	return s.running.Load().Alerts.AddSilence(ctx, n)
}

// RemoveSilence implements [api.RemoveSilence].
func (s *Service) RemoveSilence(ctx context.Context, id string) error {
	return s.doOnce(ctx, func(ctx context.Context) error { return s.running.Load().Alerts.RemoveSilence(ctx, id) })
}

// receiverExposure returns the alert receiver secrets that an evicted gateway knows. Removed receivers count too: the
// evicted gateway may have removed them itself, and their secrets may still be valid.
func (s *Service) receiverExposure() []api.Exposure {
	for setting := range s.store.AlertSettings() {
		if strings.HasPrefix(setting, alert.ReceiverPrefix) {
			return []api.Exposure{{
				What:   "passwords, keys and URLs of alert receivers",
				Remedy: "replace them at each receiving service, then run `gatemesh alert receiver remove` and `gatemesh alert receiver add`",
			}}
		}
	}
	return nil
}
