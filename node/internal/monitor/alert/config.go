package alert

import (
	"cmp"
	"encoding/json"
	"fmt"
	"net/url"
	"slices"
	"strings"

	"gatemesh/cluster"
	"gatemesh/internal/fault"
	"gatemesh/internal/patch"
	"gatemesh/node/api"
	"gatemesh/node/internal/monitor/alert/notify"
)

// ConfigReceivers returns the receivers for a configuration document, sorted by name and without secrets, or nil if
// there are none. A suspended receiver has only its name.
func (m *Manager) ConfigReceivers() (all []api.ConfigReceiver, err error) {
	s := readSettings(m.cfg.Store, m.cfg.PresumedDead)
	for _, r := range s.receivers {
		c := api.ConfigReceiver{Severity: new(warning)}
		patch.Apply(&c, r.NewReceiver)
		c = withoutSecrets(c)
		c.User = unless(r.User, "")
		if !strings.Contains(r.CA, "PRIVATE KEY") { // one PEM file often holds both a certificate and its key
			c.CA = unless(r.CA, "")
		}
		if !strings.Contains(r.Certificate, "PRIVATE KEY") {
			c.Certificate = unless(r.Certificate, "")
		}
		all = append(all, c)
	}
	for _, name := range s.suspended {
		all = append(all, api.ConfigReceiver{Name: name})
	}
	slices.SortFunc(all, func(a, b api.ConfigReceiver) int { return strings.Compare(a.Name, b.Name) })
	return all, nil
}

// hasSecretURL reports whether a receiver's URL has more than the scheme and the host, which [notify.Server] shows
// anyway.
func hasSecretURL(r api.NewReceiver) bool {
	u, err := url.Parse(r.URL)
	return err != nil || (r.URL != "" && strings.TrimSuffix(r.URL, "/") != u.Scheme+"://"+u.Host)
}

// ReceiverPlan holds the receiver changes that a configuration document requires.
type ReceiverPlan struct {
	Settings map[string]cluster.OpaqueSetting // for [cluster.Change]
	Removed  []string                         // names
	Skipped  []string                         // names; see PlanOptions.Skip
	Warnings []string
}

// PlanOptions are the options of [Manager.PlanReceivers]. A plan with Diff or IgnoreSecrets must not be written.
type PlanOptions struct {
	Merge bool // keep the other receivers
	Diff  bool // list a change even if it needs the stored secret again, with a warning
	Skip  bool // leave a receiver unchanged if it would need a secret that is neither stored nor given
	// compare only what [api.Receiver] shows, and skip the checks that depend on other fields
	IgnoreSecrets bool
	CheckURL      func(string) error // called for each new URL
}

// PlanReceivers returns the changes that produce the wanted receivers. A nil field is unchanged.
func (m *Manager) PlanReceivers(want []api.ConfigReceiver, o PlanOptions) (ReceiverPlan, error) {
	plan := ReceiverPlan{Settings: map[string]cluster.OpaqueSetting{}}
	s := readSettings(m.cfg.Store, m.cfg.PresumedDead)
	count := len(s.receivers)
	for _, w := range want {
		old := receiver{Added: m.cfg.Now().UTC()}
		if i := slices.IndexFunc(s.receivers, func(r receiver) bool { return r.Name == w.Name }); i >= 0 {
			old = s.receivers[i]
		} else if w.Kind == nil && slices.Contains(s.suspended, w.Name) {
			continue
		} else {
			count++
		}
		if o.IgnoreSecrets {
			w = withoutSecrets(w)
		}
		r := receiver{NewReceiver: withFields(old.NewReceiver, w), Added: old.Added}
		if old.Name != "" && patch.Equal(tableOf(old.NewReceiver), tableOf(r.NewReceiver)) {
			continue
		}
		if o.Skip && !o.IgnoreSecrets && notify.LacksSecret(r.NewReceiver) {
			plan.Skipped = append(plan.Skipped, w.Name)
			continue
		}
		if err := plan.check(old.NewReceiver, r.NewReceiver, w, o); err != nil {
			return plan, fault.About(fmt.Sprintf("receiver %.70q", w.Name), err)
		}
		value, err := json.Marshal(r)
		if err != nil {
			return plan, err
		}
		plan.Settings[ReceiverPrefix+r.Name] = cluster.OpaqueSetting{Summary: r.summary(), Settings: value}
	}
	for _, name := range s.receiverNames() {
		if o.Merge || slices.ContainsFunc(want, func(w api.ConfigReceiver) bool { return w.Name == name }) {
			continue
		}
		plan.Settings[ReceiverPrefix+name], plan.Removed = cluster.OpaqueSetting{}, append(plan.Removed, name)
		if !slices.Contains(s.suspended, name) {
			count--
		}
	}
	if count > max(maxReceivers, len(s.receivers)) {
		return plan, fault.Errorf(fault.Invalid, "to reach more destinations, forward alerts through an Alertmanager",
			"a cluster has at most %d receivers", maxReceivers)
	}
	return plan, nil
}

// check validates the change of one receiver that c asks for. It may add a warning to the plan.
func (p *ReceiverPlan) check(was, is api.NewReceiver, c api.ConfigReceiver, o PlanOptions) error {
	if o.IgnoreSecrets {
		if err := checkNameAndFilter(is); err != nil {
			return err
		}
		return oneOf("kind of receiver", is.Kind, api.ReceiverKinds,
			"use one of "+strings.Join(api.ReceiverKinds, ", "))
	}
	if o.Diff && checkKeptSecret(was, is, c) != nil {
		p.Warnings = append(p.Warnings, fmt.Sprintf("receiver %.70q: an apply needs its secrets in the file", is.Name))
		return nil
	}
	if err := checkReceiver(is); err != nil {
		return err
	}
	if err := checkKeptSecret(was, is, c); err != nil || is.URL == was.URL {
		return err
	}
	return o.CheckURL(is.URL)
}

// withoutSecrets returns c with only the fields that [api.Receiver] shows. Some services use a token as the user.
func withoutSecrets(c api.ConfigReceiver) api.ConfigReceiver {
	public := c
	for _, f := range patch.Fields(&public) {
		if isSecret(f) {
			f.Omit()
		}
	}
	public.User = nil
	if c.URL != nil && !hasSecretURL(api.NewReceiver{URL: *c.URL}) {
		public.URL = c.URL
	}
	return public
}

func isSecret(f patch.Field) bool { return f.Tag.Get("reference") != "" }

// LacksSecret reports whether c omits a secret without which the receiver cannot be added.
func LacksSecret(c api.ConfigReceiver) bool {
	return notify.LacksSecret(withFields(api.NewReceiver{}, c))
}

// withFields returns r with the fields that a request or a file gives; see [patch.Apply].
func withFields(r api.NewReceiver, fields any) api.NewReceiver {
	patch.Apply(&r, fields)
	r.Categories = slices.Compact(slices.Sorted(slices.Values(r.Categories)))
	return r
}

// tableOf returns all fields of a receiver, also its secrets.
func tableOf(r api.NewReceiver) *api.ConfigReceiver {
	c := new(api.ConfigReceiver)
	patch.Apply(c, withFields(r, struct{}{}))
	return c
}

// checkKeptSecret refuses a change that could send a stored secret to somebody else. Another path on the same host may
// belong to another customer, and a new CA can vouch for any server.
func checkKeptSecret(was, is api.NewReceiver, c api.ConfigReceiver) error {
	sameServer := was.Kind == is.Kind && was.URL == is.URL && was.CA == is.CA
	switch {
	case was.Secret != "" && c.Secret == nil && (!sameServer || was.User != is.User):
		return fault.Errorf(fault.Invalid, `give the secret again, or remove it with secret = ""`,
			"its stored secret is for another server or user")
	case hasSecretURL(was) && c.URL == nil && !sameServer:
		return fault.Errorf(fault.Invalid, "give the URL again",
			"its stored URL may contain a secret, and is not used with another kind or CA")
	}
	return nil
}

// ReceiverChanges describes how two values of a receiver's setting differ, without revealing secrets.
func ReceiverChanges(before, after cluster.OpaqueSetting) (fields []string) {
	var was, is receiver
	_ = json.Unmarshal(before.Settings, &was) // a missing or unreadable receiver has no fields
	_ = json.Unmarshal(after.Settings, &is)
	if a, b := notify.Server(was.NewReceiver), notify.Server(is.NewReceiver); a != b {
		fields = append(fields, api.FieldChangeText("server", a, b))
	}
	was.Name = is.Name
	old := patch.Fields(tableOf(was.NewReceiver))
	for i, f := range patch.Fields(tableOf(is.NewReceiver)) {
		switch a, b := old[i].Text(), f.Text(); {
		case a == b:
		case isSecret(f):
			fields = append(fields, f.Name)
		case f.Name == "categories":
			fields = append(fields, api.FieldChangeText(f.Name, cmp.Or(a, "all"), cmp.Or(b, "all")))
		default:
			fields = append(fields, api.FieldChangeText(f.Name, a, b))
		}
	}
	return fields
}
