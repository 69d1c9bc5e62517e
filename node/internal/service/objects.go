package service

import (
	"context"
	"slices"
	"strings"

	"gatemesh/cluster/model"
	"gatemesh/internal/fault"
	"gatemesh/node/api"
)

// The methods in this file take one object from its list, so they reveal nothing that the list does not.

// findObject returns the object whose name is ref, or else whose hexadecimal ID begins with ref. The function keys
// returns an object's name and ID; either may be empty. The error has the code NotFound or Ambiguous.
func findObject[T any](all []T, noun, ref string, keys func(T) (name, id string)) (T, error) {
	var named, numbered []T
	for _, object := range all {
		name, id := keys(object)
		if name != "" && name == ref {
			named = append(named, object)
		}
		if len(ref) >= minIDPrefix && strings.HasPrefix(id, strings.ToLower(ref)) {
			numbered = append(numbered, object)
		}
	}
	if len(named) == 0 {
		named = numbered
	}
	var none T
	switch len(named) {
	case 0:
		return none, fault.Errorf(fault.NotFound, "look it up in the list", "there is no %s %.70q", noun, ref)
	case 1:
		return named[0], nil
	}
	return none, fault.Errorf(fault.Ambiguous, "use its whole id", "%.70q matches %d %ss", ref, len(named), noun)
}

// checkSameName refuses a request that renames an object whose name is fixed. A request may omit the name.
func checkSameName(noun, name, requested string) error {
	if requested == "" || requested == name {
		return nil
	}
	return fault.Errorf(fault.Invalid, "remove the "+noun+", and add it again", "a %s cannot be renamed", noun)
}

// ShowLogin implements [api.ShowLogin].
func (s *Service) ShowLogin(ctx context.Context, ref string) (api.Login, error) {
	all, err := s.ListLogins(ctx)
	if err != nil {
		return api.Login{}, err
	}
	return findObject(all, "login", ref, func(x api.Login) (string, string) { return "", x.ID })
}

// ShowAPIToken implements [api.ShowAPIToken].
func (s *Service) ShowAPIToken(ctx context.Context, ref string) (api.APIToken, error) {
	all, err := s.ListAPITokens(ctx)
	if err != nil {
		return api.APIToken{}, err
	}
	return findObject(all, "API token", ref, func(x api.APIToken) (string, string) { return x.Name, x.ID })
}

// ShowInvitation implements [api.ShowInvitation].
func (s *Service) ShowInvitation(ctx context.Context, ref string) (api.Invitation, error) {
	all, err := s.ListInvitations(ctx)
	if err != nil {
		return api.Invitation{}, err
	}
	return findObject(all, "invitation", ref, func(x api.Invitation) (string, string) { return x.Device, x.ID })
}

// ShowEnrolKey implements [api.ShowEnrolKey].
func (s *Service) ShowEnrolKey(ctx context.Context, ref string) (api.EnrolKey, error) {
	all, err := s.ListEnrolKeys(ctx)
	if err != nil {
		return api.EnrolKey{}, err
	}
	return findObject(all, "enrol key", ref, func(x api.EnrolKey) (string, string) { return x.Name, x.ID })
}

// ShowToken implements [api.ShowToken].
func (s *Service) ShowToken(ctx context.Context, ref string) (api.JoinToken, error) {
	all, err := s.ListTokens(ctx)
	if err != nil {
		return api.JoinToken{}, err
	}
	return findObject(all, "join token", ref, func(x api.JoinToken) (string, string) { return "", x.ID })
}

// ShowKey implements [api.ShowKey].
func (s *Service) ShowKey(ctx context.Context, ref string) (api.Key, error) {
	ring, err := s.KeyRing(ctx)
	if err != nil {
		return api.Key{}, err
	}
	all := slices.Concat(ring.Keys, ring.WireGuard)
	return findObject(all, "key", ref, func(x api.Key) (string, string) { return "", x.ID })
}

// ShowAlert implements [api.ShowAlert].
func (s *Service) ShowAlert(ctx context.Context, ref string) (api.ClusterAlert, error) {
	all, err := s.ListAlerts(ctx, api.AlertQuery{All: true})
	if err != nil {
		return api.ClusterAlert{}, err
	}
	return findObject(all, "alert", ref, func(x api.ClusterAlert) (string, string) { return x.ID, "" })
}

// ShowAlertRule implements [api.ShowAlertRule].
func (s *Service) ShowAlertRule(ctx context.Context, ref string) (api.AlertRule, error) {
	all, err := s.ListAlertRules(ctx)
	if err != nil {
		return api.AlertRule{}, err
	}
	return findObject(all, "alert rule", ref, func(x api.AlertRule) (string, string) { return x.Name, "" })
}

// ShowReceiver implements [api.ShowReceiver].
func (s *Service) ShowReceiver(ctx context.Context, ref string) (api.Receiver, error) {
	all, err := s.ListReceivers(ctx)
	if err != nil {
		return api.Receiver{}, err
	}
	return findObject(all, "receiver", ref, func(x api.Receiver) (string, string) { return x.Name, "" })
}

// ShowSilence implements [api.ShowSilence].
func (s *Service) ShowSilence(ctx context.Context, ref string) (api.Silence, error) {
	all, err := s.ListSilences(ctx)
	if err != nil {
		return api.Silence{}, err
	}
	return findObject(all, "silence", ref, func(x api.Silence) (string, string) { return x.ID, "" })
}

// ShowPreference implements [api.ShowPreference].
func (s *Service) ShowPreference(ctx context.Context, ref string) (api.Preference, error) {
	policy, err := s.ShowPolicy(ctx)
	if err != nil {
		return api.Preference{}, err
	}
	all := policy.Preferences
	return findObject(all, "preference", ref, func(x api.Preference) (string, string) { return x.Tag, "" })
}

// ShowConflict implements [api.ShowConflict].
func (s *Service) ShowConflict(ctx context.Context, ref string) (api.Conflict, error) {
	all, err := s.ListConflicts(ctx)
	if err != nil {
		return api.Conflict{}, err
	}
	return findObject(all, "conflict", ref, func(x api.Conflict) (string, string) { return "", x.ID })
}

// ShowSetting implements [api.ShowSetting].
func (s *Service) ShowSetting(ctx context.Context, ref string) (api.Setting, error) {
	all, err := s.ListSettings(ctx)
	if err != nil {
		return api.Setting{}, err
	}
	return findObject(all, "setting", ref, func(x api.Setting) (string, string) { return x.Name, "" })
}

// ShowRule implements [api.ShowRule].
func (s *Service) ShowRule(ctx context.Context, ref string) (api.Rule, error) {
	book, err := s.ListRules(ctx)
	if err != nil {
		return api.Rule{}, err
	}
	all := slices.Concat(book.Rules, book.Expectations)
	return findObject(all, "rule", ref, func(x api.Rule) (string, string) { return "", x.ID })
}

// ShowGroup implements [api.ShowGroup].
func (s *Service) ShowGroup(ctx context.Context, ref string) (api.Group, error) {
	all, err := s.ListGroups(ctx)
	if err != nil {
		return api.Group{}, err
	}
	return findObject(all, "group", ref, func(x api.Group) (string, string) { return x.ID, "" })
}

// ShowOwnDevice implements [api.ShowOwnDevice].
func (s *Service) ShowOwnDevice(ctx context.Context, ref string) (api.Device, error) {
	d, err := s.findOwnDevice(ctx, ref)
	if err != nil {
		return api.Device{}, err
	}
	own, err := s.ListOwnDevices(ctx)
	if err != nil {
		return api.Device{}, err
	}
	key := model.KeyString(d.Key)
	return findObject(own.Devices, "device", key, func(x api.Device) (string, string) { return x.ID, "" })
}
