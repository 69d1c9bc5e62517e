package service

import (
	"context"

	"gatemesh/cluster"
	"gatemesh/node/api"
)

// ListSettings implements [api.ListSettings].
func (s *Service) ListSettings(context.Context) ([]api.Setting, error) {
	out := make([]api.Setting, 0, len(cluster.AdminSettings))
	for _, x := range cluster.AdminSettings {
		v, err := s.store.AdminSetting(x.Name)
		if err != nil {
			return nil, err
		}
		out = append(out, api.Setting{Name: x.Name, Value: v, Default: x.Default, Empty: x.Empty, Meaning: x.Meaning})
	}
	return out, nil
}

// ChangeSettings implements [api.ChangeSettings].
func (s *Service) ChangeSettings(ctx context.Context, want map[string]string) (api.ConfigApplied, error) {
	out := api.ConfigApplied{Changes: []api.ConfigChange{}}
	for name, v := range want {
		if x, ok := cluster.FindAdminSetting(name); ok && x.Empty != "" && v == x.Empty {
			want[name] = ""
		}
	}
	settings, changes, err := s.changedSettings(ctx, want)
	if err != nil || len(settings) == 0 {
		return out, err
	}
	if err := done(s.store.SetSettings(once(ctx), settings)); err != nil {
		return out, deviceError("", err)
	}
	s.log.Info("settings changed", "changes", len(changes))
	out.Changes = changes
	return out, nil
}
