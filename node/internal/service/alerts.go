package service

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/mesh"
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
	if c.URL != nil {
		if err := s.cfg.Outbound.CheckURL(*c.URL); err != nil {
			return api.Receiver{}, err
		}
	}
	err := s.doOnce(ctx, func(ctx context.Context) error { return s.running.Load().Alerts.ChangeReceiver(ctx, name, c) })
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

// receiverExposure returns the alert receiver secrets that an evicted gateway knows. Removed receivers count too: the evicted
// gateway may have removed them itself, and their secrets may still be valid.
func (s *Service) receiverExposure() ([]api.Exposure, error) {
	all, err := s.store.AlertSettings()
	for setting := range all {
		if strings.HasPrefix(setting, alert.ReceiverPrefix) {
			return []api.Exposure{{
				What:   "passwords, keys and URLs of alert receivers",
				Remedy: "replace them at each receiving service, then run `gatemesh alert receiver remove` and `gatemesh alert receiver add`",
			}}, err
		}
	}
	return nil, err
}

const (
	// expensivePeriod is the interval of the checks that read every device. They run only if their alert rules are enabled.
	expensivePeriod = 10 * time.Minute
	loginWindow     = 10 * time.Minute
)

// gauges is the state that AlertChecks keeps between calls.
type gauges struct {
	cpu         cpuTimes
	failures    []loginSample // the samples within loginWindow, plus the last sample before that window
	expensive   []api.Check
	expensiveAt time.Time
}

type loginSample struct {
	at     time.Time
	failed uint64
}

// AlertChecks is [alert.Config.Look]. Only one goroutine may call it.
func (s *Service) AlertChecks(q alert.Query) (own, shared []api.Check) {
	r, err := s.started()
	if err != nil {
		return nil, nil
	}
	beyond := func(name string, check func(threshold int) []api.Check) []api.Check {
		if threshold, on := q.Threshold(name); on {
			return check(threshold)
		}
		return nil
	}
	// Omit the replication check. A disconnected gateway always makes it fail, and that gateway already has its own alert.
	own = slices.DeleteFunc(s.ownProblems(r), func(c api.Check) bool { return c.Name == "replication" })
	var away []string
	for m := range s.peers.View().All() {
		if !m.Linked() {
			away = append(away, m.ID.String())
		}
	}
	own = slices.Concat(own, []api.Check{s.checkReplicas(r, away...)}, s.membership.CheckReverted(),
		beyond(alert.CheckCPU, s.checkCPU), beyond(alert.CheckSpace, s.checkSpace), beyond(alert.CheckLogins, s.checkFailedLogins))
	if !q.Shared {
		return own, nil
	}
	if g := &s.gauges; g.expensiveAt.IsZero() || time.Since(g.expensiveAt) >= expensivePeriod {
		g.expensiveAt, g.expensive = time.Now(), slices.Concat(
			beyond(alert.CheckKeys, func(int) []api.Check { return s.checkWireGuardKeys() }),
			beyond(alert.CheckDependents, func(int) []api.Check { return s.checkDependents() }))
	}
	return own, slices.Concat(s.gauges.expensive, s.checkImported(), s.checkDevices(), s.checkBranches(), s.checkRules(), s.checkStranded(),
		[]api.Check{s.checkVersions()}, beyond(alert.CheckCapacity, s.checkCapacity), beyond(alert.CheckTokens, s.checkAPITokens))
}

func warnIf(wrong bool, name, hint, format string, args ...any) []api.Check {
	if !wrong {
		return nil
	}
	return []api.Check{{Name: name, Result: api.Warn, Text: fmt.Sprintf(format, args...), Hint: hint}}
}

// cpuTimes holds the total times of all CPUs since boot, in ticks.
type cpuTimes struct{ busy, total uint64 }

// parseCPUTimes parses /proc/stat, see proc_stat(5). It returns zero for malformed input.
func parseCPUTimes(stat string) (t cpuTimes) {
	const idle, iowait, steal = 3, 4, 7 // the guest fields after these are included in user and nice
	fields := strings.Fields(stat[:min(len(stat), 256)])
	if len(fields) <= steal+1 || fields[0] != "cpu" {
		return t
	}
	for i, field := range fields[1 : steal+2] {
		n, _ := strconv.ParseUint(field, 10, 64)
		if t.total += n; i != idle && i != iowait {
			t.busy += n
		}
	}
	return t
}

// percentSince returns the CPU utilization since an earlier sample, or 0 if it is unknown.
func (t cpuTimes) percentSince(was cpuTimes) int {
	if was.total == 0 || t.total <= was.total || t.busy < was.busy {
		return 0
	}
	return int(min(100, 100*(t.busy-was.busy)/(t.total-was.total)))
}

// checkCPU warns if CPU utilization reaches percent. It works only on Linux.
func (s *Service) checkCPU(percent int) []api.Check {
	if s.cfg.NoUDP { // tests run on a fake clock
		return nil
	}
	stat, _ := os.ReadFile("/proc/stat")
	now := parseCPUTimes(string(stat))
	busy := now.percentSince(s.gauges.cpu)
	s.gauges.cpu = now
	return warnIf(busy >= percent, alert.CheckCPU, "use `top` to find the busy process; if it is the gateway, add another gateway",
		"the host's processors are %d %% busy", busy)
}

func (s *Service) checkSpace(megabytes int) []api.Check {
	d := s.disk()
	return warnIf((d.Free > 0 || d.ReadOnly) && d.Free/1e6 < uint64(megabytes), alert.CheckSpace,
		"free space on the volume of "+s.cfg.Data, "the disk has only %d MB free", d.Free/1e6)
}

func (s *Service) checkFailedLogins(limit int) []api.Check {
	g, now := &s.gauges, loginSample{time.Now(), s.logins.refused.Load() + s.logins.locked.Load()}
	if g.failures == nil {
		g.failures = []loginSample{{at: now.at}}
	}
	for g.failures = append(g.failures, now); now.at.Sub(g.failures[1].at) >= loginWindow; {
		g.failures = g.failures[1:]
	}
	failed := now.failed - g.failures[0].failed
	return warnIf(failed >= uint64(limit), alert.CheckLogins,
		"the gateway's log lists the source addresses; block their access to the admin port", "%d logins have failed within 10 minutes", failed)
}

func (s *Service) checkCapacity(percent int) []api.Check {
	var used, room int64
	for _, g := range s.sessions.Gateways() {
		if used += int64(g.Sessions); g.Takes {
			room += int64(g.Capacity)
		}
	}
	return warnIf(used > 0 && 100*used >= int64(percent)*room, alert.CheckCapacity,
		"add a gateway, or raise a gateway's capacity with `gatemesh gateway set NAME --capacity`", "%d devices are connected, and the gateways have capacity for %d", used, room)
}

// checkAPITokens warns of API tokens that expire soon. It skips short-lived tokens, which are meant to expire.
func (s *Service) checkAPITokens(days int) (all []api.Check) {
	tokens, _ := s.cfg.Access.ListAPITokens(context.Background()) // other checks report store errors
	soon := time.Duration(days) * day
	for _, t := range tokens {
		expires := t.State == api.TokenOpen && t.Expires.Sub(s.cfg.Now()) < soon && t.Expires.Sub(t.Created) > 2*soon
		all = append(all, warnIf(expires, alert.CheckTokens, "create a new token with `gatemesh api-token create`, then revoke the old one",
			"API token %q expires at %s", t.Name, api.ExpiryText(t.Expires))...)
	}
	return all
}

// kindProblems is the mesh call that returns a peer's ownProblems.
const kindProblems mesh.Method[struct{}, []api.Check] = "problems"

// Limits on the problems that a peer can report for the overview page.
const (
	maxProblems    = 32
	maxProblemText = 600 // characters
)

// ownProblems returns the failed checks that concern this gateway rather than the whole cluster.
func (s *Service) ownProblems(r *Running) []api.Check {
	all := append(s.gatewayChecks(r), s.checkDisk(), s.checkReplicas(r))
	if c := s.checkDataplane(r); c.Result == api.Fail { // starting or draining is not an alarm
		all = append(all, c)
	}
	return slices.DeleteFunc(all, func(c api.Check) bool { return c.Result == api.OK })
}

func (s *Service) onProblems(context.Context, gateway.ID, struct{}) ([]api.Check, error) {
	return s.ownProblems(s.running.Load()), nil
}

// sanitizeProblems bounds the problems that another gateway reports, and makes their texts printable.
func sanitizeProblems(all []api.Check) []api.Check {
	line := func(s string) string { return fmt.Sprintf("%.*s", maxProblemText, printable(s)) }
	all = all[:min(len(all), maxProblems)]
	for i, c := range all {
		all[i] = api.Check{Name: line(c.Name), Result: api.Warn, Text: line(c.Text), Hint: line(c.Hint)}
		if c.Result == api.Fail {
			all[i].Result = api.Fail
		}
	}
	return all
}

// askProblems queries the connected gateways for their problems. It returns a map from gateway ID to a function that returns
// that gateway's reply.
func (s *Service) askProblems(ctx context.Context, r *Running) map[string]func() []api.Check {
	answers := map[string]func() []api.Check{s.self.String(): func() []api.Check { return s.ownProblems(r) }}
	for m := range s.peers.View().All() {
		if !m.Linked() {
			s.problems.Delete(m.ID)
			continue
		}
		p, _ := s.problems.LoadOrStore(m.ID, &polled[[]api.Check]{})
		answers[m.ID.String()] = p.(*polled[[]api.Check]).start(ctx, func(ctx context.Context) []api.Check {
			all, _ := kindProblems.Call(ctx, r.Mesh, m.ID, struct{}{}) // a peer that stays unreachable has its own alarm
			return sanitizeProblems(all)
		})
	}
	return answers
}

// alarms returns the problems of the cluster and of its gateways, failures first.
func (s *Service) alarms(st api.Status, gateways []api.Gateway, absent []absentGateway, answers map[string]func() []api.Check) []api.Alarm {
	var all []api.Alarm
	for _, g := range absent {
		all = append(all, api.Alarm{Gateway: g.name, Check: g.check(st.Gateway)})
	}
	asked := 0
	for _, g := range gateways {
		if answer := answers[g.ID]; answer != nil {
			asked++
			for _, c := range answer() {
				all = append(all, api.Alarm{Check: c, Gateway: g.Name})
			}
		}
	}
	for _, c := range append(s.clusterChecks(), s.checkVersions()) {
		if c.Result != api.OK {
			all = append(all, api.Alarm{Check: c})
		}
	}
	return mergeAlarms(all, asked)
}

// mergeAlarms merges a problem that all gateways report into one alarm, and sorts failures first.
func mergeAlarms(all []api.Alarm, gateways int) []api.Alarm {
	have := map[api.Check]int{}
	for _, a := range all {
		have[a.Check]++
	}
	merged := []api.Alarm{}
	for _, a := range all {
		if gateways > 1 && have[a.Check] >= gateways {
			a.Gateway = ""
		}
		if !slices.Contains(merged, a) {
			merged = append(merged, a)
		}
	}
	slices.SortStableFunc(merged, func(a, b api.Alarm) int { return cmp.Compare(b2i(b.Result == api.Fail), b2i(a.Result == api.Fail)) })
	return merged
}

// check returns the alarm for an absent gateway. self is the name of the reporting gateway.
func (g absentGateway) check(self string) api.Check {
	c := api.Check{Name: "gateway", Result: api.Fail}
	remove := fmt.Sprintf("if it is gone for good, run `gatemesh gateway remove %s`", g.name)
	if g.stopped {
		c.Text, c.Hint = g.name+" is not running", "start it; "+remove
	} else {
		c.Text = fmt.Sprintf("%s cannot see %s: that gateway has failed, or the network between the two is split", self, g.name)
		c.Hint = "check its host and the network; " + remove
	}
	return c
}
