package service

import (
	"context"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/monitor/alert"
)

const (
	// expensivePeriod is the interval of the checks that read every device. They run only if their alert rules are enabled.
	expensivePeriod = 10 * time.Minute
	loginWindow     = 10 * time.Minute
)

// gauges is the state that AlertChecks keeps between calls.
type gauges struct {
	cpu         cpuTimes
	failures    []loginSample // samples within loginWindow, plus the one before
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
	// A disconnected gateway always lags in replication, and already has its own alert.
	own = slices.DeleteFunc(s.ownProblems(r), func(c api.Check) bool { return c.Name == "replication" })
	var away []string
	for _, m := range r.Mesh.Members() {
		if !m.Linked {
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
		"the gateway's log lists the source addresses; block them from the admin port", "%d logins have failed within 10 minutes", failed)
}

func (s *Service) checkCapacity(percent int) []api.Check {
	var used, room int64
	for _, g := range s.sessions.Gateways() {
		if used += int64(g.Sessions); g.Takes {
			room += int64(g.Capacity)
		}
	}
	return warnIf(used > 0 && 100*used >= int64(percent)*room, alert.CheckCapacity,
		"add a gateway, or see `gatemesh gateway set NAME --capacity`", "%d devices are connected, and the gateways have capacity for %d", used, room)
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
