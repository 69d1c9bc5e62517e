package membership

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster"
	"gatemesh/internal/fault"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/internal/membership/datadir"
	"gatemesh/node/internal/problem"
)

// A member heals a damaged store by receiving a copy beside it, as a newcomer would. It needs no secret for that: each
// side proves its identity key, and finds the other among its members. So healing admits nobody. The gateway then
// restarts on the copy. docs/design/replication.md#damage has the reasons.
//
//	damage at the start ──── roster on disk ─────┐
//	                                             ├─► ask members ─► check the copy ─► ErrHealed ─► FinishHealing
//	damage while running ─── roster in memory ───┘

// ErrHealed means that the gateway has a verified copy of its damaged store. The caller must close the store, call
// [Manager.FinishHealing], and open the data directory again.
var ErrHealed = errors.New("a verified copy replaces the damaged store")

// healPause is the pause between two rounds in which no member has supplied a copy.
var healPause = loop.Backoff{Min: time.Second, Max: time.Minute}

// maxIncomplete is how many copies a running gateway declines in a round because they lack some of its changes.
const maxIncomplete = 2

// healing is the progress of replacing a damaged store.
type healing struct {
	mu      sync.Mutex // guards the fields below
	failure error      // of the last round; nil: none has ended
	damaged string     // the next name of the damaged store, once there is a verified copy; else ""
}

func (h *healing) set(damaged string, failure error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.damaged = damaged
	h.failure = failure
}

func (h *healing) get() (damaged string, failure error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.damaged, h.failure
}

// healAtStart waits for a copy from a member of Config.Roster, and then returns ErrHealed. It fails if the members
// refuse this gateway for good.
func (m *Manager) healAtStart(ctx context.Context) error {
	if err := m.checkEvicted(); err != nil {
		return err
	}
	m.log.Error("the store is damaged: copying it from another gateway", "dir", m.cfg.Damage.Dir,
		"damage", m.cfg.Damage.Reason())
	port, err := mesh.ListenReverse(mesh.ReverseConfig{
		Key:     m.cfg.Identity,
		Members: m.cfg.Roster.Members,
		Listen:  m.cfg.Listen,
		Network: m.cfg.Network,
		Log:     m.log.With("component", "mesh"),
	})
	if err != nil {
		return fmt.Errorf("wait for members that dial out: %w", err)
	}
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return port.Run(ctx) })
	g.Go(func() error { return m.healInRounds(ctx, port.Pool()) })
	return g.Wait()
}

// healInRounds is the loop of healAtStart. It never returns nil.
func (m *Manager) healInRounds(ctx context.Context, pool *mesh.ReversePool) error {
	for pause := healPause.Min; ; pause = healPause.Next(pause) {
		err := m.heal(ctx, copyRequest{roster: m.cfg.Roster, reverse: pool})
		if err == nil {
			return ErrHealed
		}
		if errors.Is(err, errRefused) {
			return err
		}
		if err := loop.Sleep(ctx, pause); err != nil {
			return err
		}
	}
}

// watchStore verifies the store daily and whenever it is suspect, and heals it. Then it stops the gateway.
func (m *Manager) watchStore(ctx context.Context) error {
	if err := m.cfg.Dir.DiscardCopy(); err != nil { // left by a crash
		m.log.Warn("cannot remove an old copy of the store", "err", err)
	}
	for pause := time.Duration(0); ; {
		due := time.After(day)
		if pause > 0 {
			due = time.After(pause)
		}
		if !loop.Wait(ctx, m.store.Suspect(), due) {
			return nil
		}
		err := m.store.Verify()
		if m.store.Damage() == nil && err != nil {
			m.log.Warn("cannot verify the store", "err", err)
		}
		m.cfg.DamageChanged()
		if m.store.Damage() == nil {
			m.mesh.ExpectReverse(nil)
			m.healing.set("", nil)
			pause = 0
			continue
		}
		roster := rosterOf(m.store, m.self, m.cluster.ID)
		req := copyRequest{roster: roster, reverse: m.mesh.ExpectReverse(roster.Members), digest: m.store.Digest()}
		if m.heal(ctx, req) == nil {
			m.cfg.Stop()
			return nil
		}
		pause = healPause.Next(pause)
	}
}

// heal makes one round of attempts to get a copy, and records the result.
func (m *Manager) heal(ctx context.Context, req copyRequest) error {
	req.damaged = m.cfg.Dir.DamagedName(m.cfg.Now())
	err := m.copyFromAny(ctx, req)
	if err == nil {
		m.healing.set(req.damaged, nil)
		return nil
	}
	if _, last := m.healing.get(); ctx.Err() == nil && (last == nil || last.Error() != err.Error()) {
		m.unauthenticated.Warn("cannot replace the damaged store", "err", err, "hint", m.damageHint(req.roster, err))
	}
	m.healing.set("", err)
	m.cfg.DamageChanged()
	return err
}

// copyRequest describes the copy that a gateway needs.
type copyRequest struct {
	roster   datadir.Roster
	reverse  *mesh.ReversePool // the connections that members of the roster open
	digest   []byte            // of the damaged store; nil: unknown
	complete bool              // the copy must have all changes of digest; set by copyFromAny
	damaged  string            // the next name of the damaged store; set by heal
}

var (
	errNoSource   = errors.New("no other member answers")
	errRefused    = errors.New("the store is damaged, and the members refuse this gateway")
	errIncomplete = errors.New("lacks changes that this gateway has")
)

// copyFromAny asks the members that answer, one after the other, until one has supplied a copy. It prefers a copy that
// loses nothing. The error wraps errRefused only if all that answer refuse this gateway for good.
func (m *Manager) copyFromAny(ctx context.Context, req copyRequest) error {
	sources := m.answeringMembers(ctx, req.roster, req.reverse)
	excluded := m.askForExcluded(ctx, req.roster, sources)
	req.complete = req.digest != nil
	var incomplete []joinTarget
	failure := errNoSource
	for _, source := range sources {
		if len(incomplete) == maxIncomplete {
			break
		}
		var err error
		if excluded[source.id] {
			err = fmt.Errorf("another member reports the gateway at %s as evicted or suspended", source.addr)
		} else {
			err = m.copyFrom(ctx, source, req)
		}
		switch {
		case err == nil:
			return nil
		case errors.Is(err, errIncomplete):
			incomplete = append(incomplete, source)
		case failure == errNoSource || errors.Is(failure, errRefused):
			failure = err
		}
	}
	if len(incomplete) == 0 {
		return failure
	}
	req.complete = false
	return m.copyFrom(ctx, incomplete[0], req)
}

// copyFrom receives a member's data, verifies it as a start would, and accepts it as the copy.
func (m *Manager) copyFrom(ctx context.Context, source joinTarget, req copyRequest) error {
	err := m.cfg.Dir.DiscardCopy()
	if err == nil {
		err = m.withCopy(ctx, func(ctx context.Context, store *cluster.Store) error {
			return m.receiveCopy(ctx, store, source, req)
		})
	}
	if err == nil { // read the copy back from its files
		err = m.withCopy(ctx, func(_ context.Context, store *cluster.Store) error {
			return checkCopy(store, req.roster, source.id)
		})
	}
	if err == nil {
		err = m.cfg.Dir.AcceptCopy()
	}
	if err != nil {
		return errors.Join(err, m.cfg.Dir.DiscardCopy())
	}
	m.log.Warn("received a verified copy of the store; restarting with it", "from", source.id,
		"damaged", filepath.Join(m.cfg.Data, req.damaged))
	return nil
}

// withCopy calls work while the store in the directory of the copy is open.
func (m *Manager) withCopy(ctx context.Context, work func(context.Context, *cluster.Store) error) error {
	store, err := m.cfg.OpenStore(m.cfg.Dir.CopyDir())
	if err != nil {
		return err
	}
	var g errgroup.Group
	g.Go(func() error { return store.Run(ctx) })
	return errors.Join(work(ctx, store), store.Close(), g.Wait())
}

// receiveCopy fills an empty store. Unless the copy provably has all changes of the damaged store, it records in the
// copy that changes may be lost.
func (m *Manager) receiveCopy(ctx context.Context, store *cluster.Store, source joinTarget, req copyRequest) error {
	join := joinRequest{identity: m.cfg.Identity, secret: joinSecret{memberOf: &req.roster.Cluster}, store: store}
	err := m.askMembers(ctx, join, []joinTarget{source})[0]
	if refused, ok := errors.AsType[*mesh.RefusedError](err); ok && refused.Final {
		return fault.Hintf(rejoinHint, "%w: %s", errRefused, refused.Reason)
	}
	if err != nil {
		return err
	}
	if err := checkCopy(store, req.roster, source.id); err != nil {
		return fmt.Errorf("the gateway at %s %w", source.addr, err)
	}
	switch {
	case store.Includes(req.digest) && m.store.Mark().In(store.Digest()): // a commit may have ended since the digest
		return nil
	case req.complete:
		return errIncomplete
	}
	return store.RecordReplacedStore(ctx, req.damaged)
}

// errForgetful says that a copy would undo an exclusion.
var errForgetful = errors.New("has missed an eviction, a removal or a replacement of all keys")

// checkCopy returns an error unless a store from the gateway source may replace the store that the roster describes.
// The error's subject is the source.
func checkCopy(store *cluster.Store, r datadir.Roster, source gateway.ID) error {
	isAdmitted := func(id gateway.ID) bool {
		_, ok := store.Admitted(id)
		return ok
	}
	c, member, err := LoadCluster(store, r.Self)
	switch {
	case err != nil:
		return fmt.Errorf("has sent unusable data: %w", err)
	case store.CheckEntered() != nil:
		return errors.New("awaits the data of a new epoch")
	case !member || c.ID != r.Cluster || !isAdmitted(r.Self) || !isAdmitted(source):
		return errors.New("has sent data in which the two gateways are not members")
	case lacksRenewal(store, r) || slices.ContainsFunc(r.Removed, isAdmitted):
		return errForgetful
	}
	return nil
}

// FinishHealing puts the verified copy into the place of the store, which must be closed. It does nothing unless
// Outcome returns ErrHealed.
func (m *Manager) FinishHealing() error {
	if !errors.Is(m.Outcome(), ErrHealed) {
		return nil
	}
	damaged, _ := m.healing.get()
	if err := m.cfg.Dir.ReplaceStore(damaged); err != nil {
		return fault.Hintf(m.manualHint(), "%w", err)
	}
	m.healing.set("", nil)
	_ = os.Remove(filepath.Join(m.cfg.Data, damaged, cluster.BallastFile)) // holds no data, and may be missing
	return nil
}

// CheckStore reports a damaged store. It does not block.
func (m *Manager) CheckStore() []api.Check {
	damage := m.cfg.Damage
	roster := m.cfg.Roster
	effect := "the gateway waits for a copy"
	if found, ok := errors.AsType[*cluster.DamagedError](m.store.Damage()); ok {
		damage = found.Damage
		roster = rosterOf(m.store, m.self, m.cluster.ID)
		effect = "changes are refused, and no data is passed on"
	}
	if damage == nil {
		return nil
	}
	text := fmt.Sprintf("the store is damaged (%s); %s", damage.Reason(), effect)
	_, failure := m.healing.get()
	if failure != nil && len(roster.Members) > 0 {
		text += "; the last attempt to copy it has failed: " + api.OneLine(failure.Error())
	}
	return []api.Check{problem.StoreDamaged.New(text, m.damageHint(roster, failure))}
}

// damageHint says what to do about a damaged store, given the failure of the last round, which may be nil.
func (m *Manager) damageHint(r datadir.Roster, failure error) string {
	const restore = "restore the last backup with `gatemesh restore --data EMPTY-DIRECTORY FILE`"
	switch {
	case len(r.Members) == 0:
		return "keep it running, because it may not start again with this store; " + restore + ", then switch over"
	case failure == nil:
		return "wait: it copies the data from another gateway, and restarts"
	case errors.Is(failure, errForgetful):
		return "start a gateway that has that change; if none has it, repeat the change at another gateway, then " +
			m.manualHint()
	}
	return "start a healthy gateway, and let one of the two connect to the other's mesh port; or else " +
		m.manualHint() + "; if no gateway is healthy, " + restore
}

func (m *Manager) manualHint() string {
	return fmt.Sprintf("stop this gateway, move %s and %s out of %s, and start with --key and --join "+
		"ADDRESS of a gateway that accepts connections",
		datadir.StoreDir, datadir.RosterFile, m.cfg.Data)
}

// memberSecret is the secret of [mesh.CredentialMember]. It only tells clusters apart.
func memberSecret(clusterID [16]byte) [32]byte { return sha256.Sum256(clusterID[:]) }

// acceptMember decides whether a gateway that has proven nothing but its key gets a copy. It admits nobody.
func (m *Manager) acceptMember(id gateway.ID) error {
	if m.store.Departed(id) {
		return errNoLongerMember
	}
	// These are no final refusals: this gateway's data may be out of date.
	if _, ok := m.store.Admitted(id); !ok {
		return errors.New("it does not know this gateway as a member")
	}
	if m.Silenced() {
		return errors.New("the other members refuse it")
	}
	return nil
}
