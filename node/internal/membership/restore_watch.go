package membership

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"sync"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/internal/membership/datadir"
	"gatemesh/node/internal/problem"
)

const (
	// probeTime is how long a restored gateway that starts listens for members before it serves devices.
	probeTime = 3 * time.Second
	// answerMemory is how long a member counts as alive after it has answered. That outlasts a restart of the member.
	answerMemory = time.Minute
	answerPoll   = time.Second
)

// answer is a refusal by which a member of the original has shown that it is alive.
type answer struct {
	from gateway.ID
	addr netip.AddrPort
	at   time.Time
	err  error
}

// answers holds the last answer of each member to a restored gateway.
type answers struct {
	probed   chan struct{} // closed when the first round of requests has ended
	endProbe func()        // closes probed; may be called repeatedly

	mu   sync.Mutex // guards last
	last map[gateway.ID]answer
}

func newAnswers() *answers {
	a := &answers{probed: make(chan struct{}), last: map[gateway.ID]answer{}}
	a.endProbe = sync.OnceFunc(func() { close(a.probed) })
	return a
}

func (a *answers) add(x answer) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.last[x.from] = x
}

func (a *answers) forget() {
	a.mu.Lock()
	defer a.mu.Unlock()
	clear(a.last)
}

// recent returns the answers of the last answerMemory, by address.
func (a *answers) recent() (all []answer) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for id, x := range a.last {
		if time.Since(x.at) >= answerMemory {
			delete(a.last, id)
			continue
		}
		all = append(all, x)
	}
	slices.SortFunc(all, func(x, y answer) int { return cmp.Or(x.addr.Compare(y.addr), x.from.Compare(y.from)) })
	return all
}

// has reports whether a gateway has answered recently.
func (a *answers) has(id gateway.ID) bool {
	return slices.ContainsFunc(a.recent(), func(x answer) bool { return x.from == id })
}

// WaitProbed blocks until a restored gateway has looked for members, or ctx ends. It must not serve devices before.
func (m *Manager) WaitProbed(ctx context.Context) {
	if m.Phase() == datadir.Restored {
		loop.Wait(ctx, m.answers.probed, time.After(probeTime))
	}
}

// showsLivingMember reports whether the error of a request shows that a member of the original is alive. isKnown says
// whether the responder has proven the key of a member in the backup.
func showsLivingMember(err error, isKnown bool) bool {
	// The responder has proven the cluster key.
	if needsApproval(err) || isAliveError(err) {
		return true
	}

	// A member with a damaged store can admit nobody, and is the reason for the restore.
	refused, ok := errors.AsType[*mesh.RefusedError](err)
	if ok && refused.Failed() {
		return false
	}

	// A member of 0.2.0 does not know the request, and after a rotation no member knows the key.
	return isKnown && isRefusal(err)
}

// noteAnswer records why the gateway at an address has not admitted this restored gateway.
func (m *Manager) noteAnswer(id gateway.ID, at netip.AddrPort, err error) {
	if errors.Is(err, mesh.ErrWrongKey) {
		m.otherKeyAt.Store(&at)
	}

	// A gateway that was evicted, or had departed before the backup, has no say.
	isRemoved := slices.Contains(m.removedSinceRestore(), id)
	if m.store.Departed(id) && !isRemoved {
		return
	}

	if !showsLivingMember(err, m.isOfOriginal(id)) {
		return
	}

	if isRemoved { // a member of 0.2.0 does not object itself
		err = &mesh.AliveError{Name: m.store.GatewayNames()[id]}
	}
	m.answers.add(answer{from: id, addr: at, at: time.Now(), err: err})

	if alive, ok := errors.AsType[*mesh.AliveError](err); ok && !m.staysOut.Swap(true) {
		m.log.Error("this restored gateway has removed a gateway that is alive", "gateway", alive.Name)
		m.saveAlive(datadir.Alive{Name: alive.Name, At: m.cfg.Now(), Removed: true})
	}
	m.updateWaiting()
}

var errStaysOut = errors.New("this restored gateway has removed a gateway that is alive")

func (m *Manager) saveAlive(a datadir.Alive) {
	if err := m.cfg.Dir.Apply(datadir.RecordAlive(a)); err != nil {
		m.log.Error("cannot save whether a removed gateway is alive", "err", err)
	}
}

// watchAnswers lets old answers lapse. It returns true when this gateway is in sync with a member of the original, and
// false when ctx ends.
func (m *Manager) watchAnswers(ctx context.Context) (linked bool) {
	began := time.Now()
	for loop.Sleep(ctx, answerPoll) == nil {
		if m.isReunited() {
			return true
		}

		// An objection from before this start counts as an answer at the start.
		objects := slices.ContainsFunc(m.answers.recent(), func(a answer) bool { return isAliveError(a.err) })
		if !objects && time.Since(began) >= answerMemory && m.staysOut.Swap(false) {
			m.saveAlive(datadir.Alive{})
		}

		m.updateWaiting()
	}
	return false
}

// isReunited reports whether a restored gateway has a sponsor, and has got the members' data over a link.
func (m *Manager) isReunited() bool {
	own, _ := m.store.Admitted(m.self)
	_, synced := m.syncedMember()
	return own.Sponsor != m.self && synced
}

// servesForGood reports whether this restored gateway has been put to use. It then never waits, because it may be all that
// the devices have.
func (m *Manager) servesForGood() bool {
	if m.cfg.Dir.State().Serves {
		return true
	}

	// A backup has no routes of devices. They tell of a gateway that has served before the flag existed.
	routes, _ := m.store.LastRoutes() // an unreadable store is reported elsewhere
	if len(routes) == 0 && !m.cfg.HasDevices() && len(m.cfg.Peers.View().Linked()) == 0 {
		return false
	}

	if err := m.cfg.Dir.Apply(datadir.BeginServing); err != nil {
		m.log.Error("cannot save that this restored gateway is in use", "err", err)
	}
	return true
}

// updateWaiting decides whether this restored gateway stands back for the original.
func (m *Manager) updateWaiting() {
	m.waitingMu.Lock()
	defer m.waitingMu.Unlock()
	m.setWaiting(!m.servesForGood() && len(m.answers.recent()) > 0)
}

func (m *Manager) setWaiting(waits bool) {
	if m.waiting.Swap(waits) == waits {
		return
	}

	if waits {
		m.log.Warn("serving no devices: a member of the restored cluster is alive", "hint", m.RestoredHint())
	} else {
		m.log.Info("this restored gateway no longer waits, and serves devices")
	}
	m.cfg.SilencedChanged()
}

// JoinAgainHint is the advice for a gateway that its cluster does not take back.
const JoinAgainHint = "run `gatemesh gateway reset` here, and start this gateway with the current cluster key or a join token"

const drillHint = "after a drill, stop this gateway and delete its data directory"

// RestoredHint says how a restored gateway that the members refuse becomes one of them.
func (m *Manager) RestoredHint() string {
	switch {
	case len(m.checkOutdated()) > 0:
		return JoinAgainHint

	case m.staysOut.Load():
		return drillHint + "; otherwise " + JoinAgainHint
	}
	return drillHint + "; to merge its changes into the cluster, run " + m.admitCommand() +
		"; to move the cluster here, stop the old gateways"
}

func (m *Manager) admitCommand() string {
	return "`gatemesh gateway admit " + m.self.String() + "` [at a member of the original cluster]"
}

// RestoredNote returns what the status says about a restored gateway that still has members to hear from, or "".
func (m *Manager) RestoredNote() string {
	if m.Phase() != datadir.Restored || len(m.originalMembers()) == 0 {
		return ""
	}
	return "restored from a backup; if a member of its cluster still runs, run " + m.admitCommand()
}

// CheckRestored reports a restored gateway that has found members of the original, and the gateways that ask this one for
// an approval.
func (m *Manager) CheckRestored() []api.Check {
	return slices.Concat(m.checkAnswers(), m.checkRequests())
}

func (m *Manager) checkAnswers() []api.Check {
	if outdated := m.checkOutdated(); len(outdated) > 0 {
		return outdated
	}

	var alive []string
	names := m.store.GatewayNames()
	for _, a := range m.answers.recent() {
		alive = append(alive, fmt.Sprintf("%s at %s", api.OneLine(cmp.Or(names[a.from], a.from.String())), a.addr))
	}
	if len(alive) == 0 || m.staysOut.Load() { // see CheckReplacement
		return nil
	}

	effect := "both sides serve devices, but exchange no changes"
	if m.waiting.Load() {
		effect = "this gateway serves no devices"
	}
	text := fmt.Sprintf("this gateway was restored from a backup, and its cluster still runs (%s); %s", api.NameFew(alive), effect)
	return []api.Check{problem.AdmissionAwaited.New(text, m.RestoredHint())}
}

// checkOutdated reports a restored gateway whose backup is older than the cluster's keys.
func (m *Manager) checkOutdated() []api.Check {
	if m.Phase() != datadir.Restored {
		return nil
	}
	if m.store.CheckEntered() != nil {
		return []api.Check{
			problem.BackupOutdated.New("the cluster has replaced all keys since this gateway's backup was made",
				JoinAgainHint),
		}
	}

	// A member knows the key, so the gateway with another key is a stranger at a former member's address.
	if slices.ContainsFunc(m.answers.recent(), func(a answer) bool { return needsApproval(a.err) }) {
		return nil
	}

	if at := m.otherKeyAt.Load(); at != nil {
		return []api.Check{problem.BackupOutdated.New(
			fmt.Sprintf("the gateway at %s refuses the cluster key of this gateway's backup", at),
			"if that gateway is a member of this cluster, "+JoinAgainHint)}
	}
	return nil
}

// AwaitsApproval reports whether this gateway and another refuse each other's links until an administrator decides.
// CheckRestored or CheckReplacement then explains that.
func (m *Manager) AwaitsApproval(id gateway.ID) bool {
	return m.answers.has(id) || m.requests.has(id)
}
