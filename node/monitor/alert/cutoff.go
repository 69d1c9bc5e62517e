package alert

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/monitor/alert/notify"
)

// A gateway that loses more gateways at once than it still reaches cannot tell whether they are dead. It raises one alert
// about itself, and none about them, or about what follows from their absence.

// rejoinTime is how long the remaining links may take when a gateway is no longer outnumbered. Then who is missing is down.
const rejoinTime = 6 * time.Second

// checkIsolated is the name of the check that says that this gateway is isolated.
const checkIsolated = "network"

// unreached returns the names of the gateways that were lost while this one was outnumbered, and are still away.
func (m *Manager) unreached() (names []string, since time.Time) {
	for id, d := range m.deaths {
		name, member := m.settings.members[id]
		if p := m.peers[id]; d.doubtful && member && (p == nil || !p.answered) {
			if names = append(names, name); since.IsZero() || d.at.Before(since) {
				since = d.at
			}
		}
	}
	slices.Sort(names)
	return names, since
}

// judgeReach adds the problem of a gateway that is cut off, and returns whether what it sees of the cluster is in doubt.
func (m *Manager) judgeReach(found map[key]problem, next *alarmClock) (doubt bool) {
	k, living := key{Rule: ruleCutOff, Gateway: m.cfg.Self}, len(m.living())
	names, since := m.unreached()
	was := m.cutOff
	switch m.cutOff = len(names) > living; {
	case m.cutOff:
		text := fmt.Sprintf("gateway %s cannot reach %s: it is cut off, or they have all failed", m.ownName(), strings.Join(names, ", "))
		found[k] = problem{text: notify.Line(text, maxText), hint: "ask one of them; check the network, and firewalls for the mesh port", first: since}
	case was:
		m.doubtEnds = next.now.Add(rejoinTime)
		m.lookWithin(rejoinTime - gatherTime)
		next.reached(m.nextLook)
	case m.ledger.firing(k) != nil && living == 1 && len(m.settings.members) > 2 && len(names) == 0:
		found[k] = problem{} // it has restarted meanwhile
	}
	return m.cutOff || !next.reached(m.doubtEnds)
}

// onRefused notes that a gateway refuses this one, and so is not down.
func (m *Manager) onRefused(id cluster.GatewayID) {
	delete(m.deaths, id)
	if e := m.ledger.firing(key{Rule: ruleDown, Gateway: id}); e != nil && e.Raised.By == m.cfg.Self {
		m.solve(e)
	}
}

// withdraw takes the place of judge while the cluster refuses this gateway. No other gateway would solve its alert.
func (m *Manager) withdraw() {
	clear(m.deaths)
	if e := m.ledger.firing(key{Rule: ruleCutOff, Gateway: m.cfg.Self}); e != nil {
		m.solve(e)
	}
}
