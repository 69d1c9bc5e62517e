package alert

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/monitor/alert/notify"
)

// silencing returns the ID of a silence that suppresses an alert, or "".
func (s *settings) silencing(e *entry, now time.Time) string {
	fits := func(want, is string) bool { return want == "" || want == is }
	for _, x := range s.silences {
		if now.Before(x.Until) && fits(x.Rule, e.Key.Rule) && fits(x.Category, e.Raised.Category) && fits(x.GatewayID, e.Key.Gateway.String()) {
			return x.ID
		}
	}
	return ""
}

// Silences implements [api.ListSilences].
func (m *Manager) Silences() ([]api.Silence, error) {
	s, err := m.current()
	if err != nil {
		return nil, err
	}
	return s.lasting(m.cfg.Now()), nil
}

func (s *settings) lasting(now time.Time) []api.Silence {
	return slices.DeleteFunc(append([]api.Silence{}, s.silences...), func(x api.Silence) bool { return !now.Before(x.Until) })
}

// AddSilence implements [api.AddSilence]. The ID follows from what is silenced, so ended silences do not pile up in the store.
func (m *Manager) AddSilence(ctx context.Context, n api.NewSilence) (x api.Silence, err error) {
	err = m.change(ctx, func(s *settings) (_, _ string, _ any, err error) {
		x, err = s.newSilence(n, m.cfg.Now())
		summary := x.Rule + " " + x.Category + " " + x.Gateway + " until " + x.Until.Format(time.RFC3339) + " " + x.Comment
		return silencePrefix + x.ID, notify.Line(summary, maxText), x, err
	})
	return x, err
}

func (s *settings) newSilence(n api.NewSilence, now time.Time) (x api.Silence, err error) {
	if n.Seconds < 1 || n.Seconds > int(maxSilence.Seconds()) {
		return x, api.Errorf(api.Invalid, "to disable a rule, use `gatemesh alert rule set NAME --off`", "a silence lasts from a second to 90 days")
	}
	if n.Rule != "" {
		err = checkRule(n.Rule)
	}
	if n.Category != "" {
		err = cmp.Or(err, checkCategory(n.Category))
	}
	if is := s.rules.named(n.Rule).Category; err == nil && n.Rule != "" && n.Category != "" && is != n.Category {
		err = api.Errorf(api.Invalid, "leave out --category", "rule %s is of the category %s", n.Rule, is)
	}
	x = api.Silence{
		Rule: n.Rule, Category: n.Category, Until: now.Add(seconds(n.Seconds)).UTC().Truncate(time.Second), Comment: notify.Line(n.Comment, 200),
	}
	for id, name := range s.members {
		if n.Gateway == name || n.Gateway == id.String() {
			x.Gateway, x.GatewayID = name, id.String()
		}
	}
	if n.Gateway != x.Gateway && n.Gateway != x.GatewayID {
		err = cmp.Or(err, notFound("gateway", n.Gateway, slices.Sorted(maps.Values(s.members)), "`gatemesh gateway list` lists them"))
	}
	x.ID = digest(x.Rule, x.Category, x.GatewayID)[:8]
	return x, err
}

// RemoveSilence implements [api.RemoveSilence].
func (m *Manager) RemoveSilence(ctx context.Context, id string) error {
	return m.change(ctx, func(s *settings) (_, _ string, _ any, err error) {
		var ids []string
		for _, x := range s.lasting(m.cfg.Now()) {
			ids = append(ids, x.ID)
		}
		if !slices.Contains(ids, id) {
			err = notFound("silence", id, ids, "`gatemesh alert silences` lists them")
		}
		return silencePrefix + id, "", nil, err
	})
}
