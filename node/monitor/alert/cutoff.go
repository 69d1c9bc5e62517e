package alert

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/monitor/alert/notify"
)

// A gateway that loses more peers at once than it still reaches is outnumbered, and cannot tell whether they are dead. It raises
// one alert about itself, and none about those peers or the consequences of their absence.

// rejoinTime is how long the remaining links get to reconnect once a gateway is no longer outnumbered. Peers still missing after
// that count as down.
const rejoinTime = 6 * time.Second

// checkIsolated is the name of the check that says that this gateway is isolated.
const checkIsolated = "network"

// unreached returns the names of the gateways that became unreachable while this gateway was outnumbered, and still are.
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

// evaluateCutOff adds a problem to found if this gateway is cut off. It reports whether this gateway's view of the cluster is
// unreliable.
func (m *Manager) evaluateCutOff(found map[key]problem, next *alarmClock) (doubt bool) {
	k, living := key{Rule: ruleCutOff, Gateway: m.cfg.Self}, len(m.living())
	names, since := m.unreached()
	was := m.cutOff
	switch m.cutOff = len(names) > living; {
	case m.cutOff:
		text := fmt.Sprintf("gateway %s cannot reach %s: it is cut off, or they have all failed", m.ownName(), strings.Join(names, ", "))
		found[k] = problem{text: notify.Line(text, maxText), hint: "check the status at one of them; check the network, and firewalls for the mesh port", first: since}
	case was:
		m.doubtEnds = next.now.Add(rejoinTime)
		m.pollWithin(rejoinTime - gatherTime)
		next.reached(m.nextPoll)
	case m.notificationLog.firing(k) != nil && living == 1 && len(m.settings.members) > 2 && len(names) == 0:
		found[k] = problem{} // keep the alert firing after a restart of this gateway
	}
	return m.cutOff || !next.reached(m.doubtEnds)
}

// onRefused handles a refusal by a peer, which proves that the peer is not down.
func (m *Manager) onRefused(id cluster.GatewayID) {
	delete(m.deaths, id)
	if e := m.notificationLog.firing(key{Rule: ruleDown, Gateway: id}); e != nil && e.Raised.By == m.cfg.Self {
		m.resolve(e)
	}
}

// withdraw runs instead of evaluate while the cluster refuses this gateway. It resolves this gateway's cut-off alert, which no
// other gateway would.
func (m *Manager) withdraw() {
	clear(m.deaths)
	if e := m.notificationLog.firing(key{Rule: ruleCutOff, Gateway: m.cfg.Self}); e != nil {
		m.resolve(e)
	}
}
