package settings

import (
	"context"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/fault"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/internal/vip"
)

// kindSurvey is the mesh call that checks a virtual address at a peer. The request is an entry of the setting.
const kindSurvey mesh.Method[string, vip.Survey] = "survey-virtual"

const (
	surveyWait = vip.SurveyTime + time.Second
	joinWait   = 3 * time.Second // for the gateways to take part in a new address
	joinPoll   = 50 * time.Millisecond
)

// surveyed is a gateway with its answer to kindSurvey.
type surveyed struct {
	model.Gateway
	vip.Survey
}

// Participants holds the gateways that are expected to take part in each new virtual address.
type Participants map[netip.Addr][]gateway.ID

// CheckVirtualSetting checks the virtual addresses, if the changed settings include them. Each new address is
// probed on the gateways' segments, which takes one to five seconds.
func (s *Service) CheckVirtualSetting(ctx context.Context, settings map[string][]byte, force bool) (Participants, error) {
	value, changed := settings[model.SettingVirtualAddresses]
	if !changed {
		return nil, nil
	}
	want, _ := model.ParseVirtualAddresses(string(value)) // Changed has checked it
	have := s.store.VirtualAddresses()
	added := slices.DeleteFunc(want, func(v model.VirtualAddress) bool { return slices.Contains(have, v) })
	members := s.store.Members()
	expected := Participants{}
	for i, answers := range s.survey(ctx, added, members) {
		v := added[i]
		if err := checkNotMemberAddress(v.Addr(), members); err != nil {
			return nil, err
		}
		isNew := !have.Has(v.Addr()) || !slices.ContainsFunc(members, v.HasParticipant)
		if err := judgeSurvey(v, answers, isNew, force); err != nil {
			return nil, err
		}
		for _, g := range candidates(answers) {
			expected[v.Addr()] = append(expected[v.Addr()], g.Node)
		}
	}
	return expected, nil
}

// CheckNATAddresses refuses a draft that removes a network's NAT address from the virtual addresses, or takes it from a
// gateway of the network.
func (s *Service) CheckNATAddresses(w cluster.Writer) error {
	o, err := w.Outcome()
	if err != nil {
		return err
	}
	networks, err := o.State.NetworksWithoutRoutes()
	if err != nil {
		return err
	}
	have, want := s.store.VirtualAddresses(), o.State.VirtualAddresses()
	for _, n := range networks {
		for _, a := range n.NAT {
			loses := func(g model.Gateway) bool {
				return slices.Contains(n.Via, g.Node) && have.Allows(a, g.Site) && !want.Allows(a, g.Site)
			}
			if (have.Has(a) && !want.Has(a)) || slices.ContainsFunc(s.store.Members(), loses) {
				return fault.Errorf(fault.Invalid,
					"keep the entry as it is, or first run `gatemesh network set "+n.Name+" --nat-address none`",
					"virtual address %s is the NAT address of network %q", a, n.Name)
			}
		}
	}
	return nil
}

// checkNotMemberAddress refuses the address at which other gateways reach a member, even if that member is not running.
func checkNotMemberAddress(a netip.Addr, members []model.Gateway) error {
	for _, g := range members {
		if slices.ContainsFunc(g.Mesh, func(at netip.AddrPort) bool { return at.Addr() == a }) {
			return fault.Errorf(fault.Invalid, "choose a free address; the gateways add and remove it themselves",
				"%s is the own address of gateway %s", a, g.Name)
		}
	}
	return nil
}

// survey returns the members' answers for each address. A member that does not reply is skipped.
func (s *Service) survey(ctx context.Context, all model.VirtualAddresses, members []model.Gateway) [][]surveyed {
	ctx, cancel := context.WithTimeout(ctx, surveyWait)
	defer cancel()
	answers := make([][]surveyed, len(all))
	var calls errgroup.Group
	for i, v := range all {
		answers[i] = make([]surveyed, len(members))
		for j, g := range members {
			if !v.IsFor(g.Site) {
				continue
			}
			calls.Go(func() error {
				if g.Node == s.cfg.Self {
					answers[i][j] = surveyed{g, s.cfg.Virtual.Survey(ctx, v.Prefix)}
				} else if answer, err := kindSurvey.Call(ctx, s.cfg.Mesh, g.Node, v.String()); err == nil {
					answers[i][j] = surveyed{g, answer}
				}
				return nil
			})
		}
	}
	_ = calls.Wait() // no call returns an error
	for i := range answers {
		answers[i] = slices.DeleteFunc(answers[i], func(g surveyed) bool { return g.Node.IsZero() })
	}
	return answers
}

func (s *Service) onSurvey(ctx context.Context, _ gateway.ID, entry string) (vip.Survey, error) {
	v, err := model.ParseVirtualAddress(entry)
	if err != nil {
		return vip.Survey{}, err
	}
	return s.cfg.Virtual.Survey(ctx, v.Prefix), nil
}

// capable returns the gateways whose host can hold the address.
func capable(answers []surveyed) []surveyed {
	return slices.DeleteFunc(slices.Clone(answers), func(g surveyed) bool { return g.Obstacle != "" })
}

// candidates returns the capable gateways; if any of them has a hook, only those with a hook.
func candidates(answers []surveyed) []surveyed {
	all := capable(answers)
	hookIsUsed := slices.ContainsFunc(all, func(g surveyed) bool { return g.VirtualHook })
	return slices.DeleteFunc(all, func(g surveyed) bool { return g.VirtualHook != hookIsUsed })
}

// judgeSurvey returns why an entry is refused, or nil. If isNew is false, the address keeps a participant.
func judgeSurvey(v model.VirtualAddress, answers []surveyed, isNew, force bool) error {
	chosen := candidates(answers)
	inUse := slices.IndexFunc(chosen, func(g surveyed) bool { return g.User != vip.MAC{} })
	switch {
	case force:
	case len(answers) == 0:
		return fault.Errorf(fault.Invalid, "check the site in `gatemesh gateway list`, or add --force",
			"no running gateway can hold virtual address %s", v)
	case len(chosen) == 0:
		return fault.Errorf(fault.Invalid,
			"choose an address on the LAN of gateways that run as root or as a service on Linux, or add --force",
			"no running gateway can hold virtual address %s; %s says %.200q", v, answers[0].Name, answers[0].Obstacle)
	case isNew && inUse >= 0:
		return fault.Errorf(fault.Invalid,
			"choose a free address outside the DHCP range; to take the address once that host gives it up, add --force",
			"virtual address %s is in use by the host with MAC %s", v.Addr(), chosen[inUse].User)
	}
	if !isNew || v.Site != "" || v.Prefix.IsSingleIP() || len(chosen) == 0 {
		return nil
	}
	for _, g := range capable(answers) {
		if !shareSegment(chosen[0], g) {
			return fault.Errorf(fault.Invalid,
				"give the gateways of each place a site (`gatemesh gateway set NAME --site SITE`), and write "+
					v.String()+"@SITE; in a cloud, each gateway needs a --virtual-address-hook",
				"gateways %s and %s both have the prefix %s, but are not on one network segment",
				chosen[0].Name, g.Name, v.Prefix.Masked())
		}
	}
	return nil
}

// shareSegment reports whether two gateways have heard each other, or the same host. A gateway with a hook does not
// probe, so its site decides.
func shareSegment(a, b surveyed) bool {
	if a.Node == b.Node || a.VirtualHook || b.VirtualHook {
		return a.Site == b.Site
	}
	return slices.Contains(a.Probers, b.MAC) || slices.Contains(b.Probers, a.MAC) ||
		(a.User != vip.MAC{} && a.User == b.User)
}

// AwaitParticipants waits briefly until the gateways take part, so that the caller's next request can use the address.
// It returns a warning for each address that still lacks a gateway.
func (s *Service) AwaitParticipants(ctx context.Context, expected Participants) (warnings []string) {
	ctx, cancel := context.WithTimeout(ctx, joinWait)
	defer cancel()
	for _, a := range slices.SortedFunc(maps.Keys(expected), netip.Addr.Compare) {
		missing := s.missingFrom(a, expected[a])
		for missing != nil && loop.Sleep(ctx, joinPoll) == nil {
			missing = s.missingFrom(a, expected[a])
		}
		if missing != nil {
			warnings = append(warnings, fmt.Sprintf("these gateways do not take part in virtual address %s yet: %s; "+
				"see `gatemesh status`", a, api.NameFew(missing)))
		}
	}
	return warnings
}

// missingFrom returns the names of the expected gateways that do not take part in an address.
func (s *Service) missingFrom(a netip.Addr, expected []gateway.ID) (names []string) {
	for _, g := range s.store.Members() {
		if slices.Contains(expected, g.Node) && !slices.Contains(g.Virtual, a) {
			names = append(names, g.Name)
		}
	}
	return names
}

// GatewaysAfter returns the gateways as if each took part in the virtual addresses that the changed settings add for
// its site.
func (s *Service) GatewaysAfter(settings map[string][]byte) []model.Gateway {
	want, _ := model.ParseVirtualAddresses(string(settings[model.SettingVirtualAddresses])) // Changed has checked it
	have := s.store.VirtualAddresses()
	all := s.store.Gateways()
	for _, v := range want {
		for i, g := range all {
			if !slices.Contains(have, v) && v.IsFor(g.Site) {
				all[i].Virtual = append(g.Virtual, v.Addr())
			}
		}
	}
	return all
}
