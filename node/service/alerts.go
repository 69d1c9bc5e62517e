package service

import (
	"context"
	"slices"
	"strings"

	"gatemesh/node/api"
	"gatemesh/node/monitor/alert"
)

// withAlerts answers a request once the gateway has started.
func withAlerts[T any](s *Service, f func(*alert.Manager) (T, error)) (out T, err error) {
	r, err := s.started()
	if err != nil {
		return out, err
	}
	return f(r.Alerts)
}

// ListAlerts implements [api.Alerts].
func (s *Service) ListAlerts(_ context.Context, q api.AlertQuery) ([]api.ClusterAlert, error) {
	return withAlerts(s, func(m *alert.Manager) ([]api.ClusterAlert, error) { return m.List(q) })
}

// ListAlertRules implements [api.Alerts].
func (s *Service) ListAlertRules(context.Context) ([]api.AlertRule, error) {
	return withAlerts(s, (*alert.Manager).Rules)
}

// ChangeAlertRule implements [api.Alerts].
func (s *Service) ChangeAlertRule(ctx context.Context, name string, c api.AlertRuleChange) (api.AlertRule, error) {
	return withAlerts(s, func(m *alert.Manager) (api.AlertRule, error) { return m.ChangeRule(ctx, name, c) })
}

// ListReceivers implements [api.Alerts].
func (s *Service) ListReceivers(context.Context) ([]api.Receiver, error) {
	return withAlerts(s, (*alert.Manager).Receivers)
}

// AddReceiver implements [api.Alerts].
func (s *Service) AddReceiver(ctx context.Context, n api.NewReceiver) (api.Receiver, error) {
	if err := s.cfg.Outbound.CheckURL(n.URL); err != nil {
		return api.Receiver{}, err
	}
	err := s.doOnce(ctx, func(ctx context.Context) error { return s.running.Load().Alerts.AddReceiver(ctx, n) })
	if err != nil {
		return api.Receiver{}, err
	}
	all, err := s.ListReceivers(ctx)
	if i := slices.IndexFunc(all, func(r api.Receiver) bool { return r.Name == n.Name }); i >= 0 {
		return all[i], nil
	}
	return api.Receiver{Name: n.Name, Kind: n.Kind}, err // it was removed meanwhile
}

// RemoveReceiver implements [api.Alerts].
func (s *Service) RemoveReceiver(ctx context.Context, name string) error {
	return s.doOnce(ctx, func(ctx context.Context) error { return s.running.Load().Alerts.RemoveReceiver(ctx, name) })
}

// TestReceivers implements [api.Alerts].
func (s *Service) TestReceivers(ctx context.Context, t api.ReceiverTest) ([]api.Check, error) {
	return withAlerts(s, func(m *alert.Manager) ([]api.Check, error) { return m.Test(ctx, t.Receiver) })
}

// ListSilences implements [api.Alerts].
func (s *Service) ListSilences(context.Context) ([]api.Silence, error) {
	return withAlerts(s, (*alert.Manager).Silences)
}

// AddSilence implements [api.Alerts].
func (s *Service) AddSilence(ctx context.Context, n api.NewSilence) (api.Silence, error) {
	return withAlerts(s, func(m *alert.Manager) (api.Silence, error) { return m.AddSilence(ctx, n) })
}

// RemoveSilence implements [api.Alerts].
func (s *Service) RemoveSilence(ctx context.Context, id string) error {
	return s.doOnce(ctx, func(ctx context.Context) error { return s.running.Load().Alerts.RemoveSilence(ctx, id) })
}

// receiverExposure returns the secrets of receivers, which an evicted gateway knows, too. It may have removed a receiver,
// so each counts that was ever written.
func (s *Service) receiverExposure() ([]api.Exposure, error) {
	all, err := s.store.AlertSettings()
	for setting := range all {
		if strings.HasPrefix(setting, alert.ReceiverPrefix) {
			return []api.Exposure{{
				What:   "passwords, keys and URLs of the receivers of alerts",
				Remedy: "replace them there, then `gatemesh alert receiver remove` and `gatemesh alert receiver add`",
			}}, err
		}
	}
	return nil, err
}
