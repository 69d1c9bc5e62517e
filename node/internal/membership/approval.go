package membership

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"time"

	"gatemesh/internal/fault"
	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/internal/membership/datadir"
	"gatemesh/node/internal/problem"
)

// Every backup has the cluster key, so the key does not show on which side of a restore a gateway belongs. A gateway that
// both sides admit would carry the changes of each to the other. Such a gateway needs an administrator's approval.
//
// The approval is not stored. It admits the gateway at its next request, so that all checks of a join apply to what the
// gateway has removed by then.

const (
	maxRequests = 16
	// approvalWait is how long an approval waits for the gateway's next request. A round of requests takes up to
	// joinTimeout, and readmitPause follows.
	approvalWait = 25 * time.Second
)

// crossesSides reports whether a newcomer may have data of, or be a member of, another copy of the cluster.
func (m *Manager) crossesSides(c mesh.Newcomer) bool {
	id := gateway.IDOf(c.Key)
	if _, admitted := m.store.Admitted(id); admitted {
		// A member of the original that has lost its store would take this copy's data home.
		return m.IsApart(id)
	}

	// It has data of an unrelated cluster with the same key. It finds that out from the answer, and takes nothing.
	if checkSameCluster(c.Resumes, m.cluster.ID[:]) != nil {
		return false
	}

	// A key that cannot be changed is in some cluster's data already. That is also how a restored gateway of 0.2.0 asks.
	return c.Kind == mesh.CredentialRestored || (c.Kind == mesh.CredentialKey && !c.MayChangeKey)
}

// approvalRequest is the last request of a gateway that needs an approval.
type approvalRequest struct {
	id       gateway.ID
	addr     netip.AddrPort
	removed  []gateway.ID // in that gateway's data
	at       time.Time
	approved chan error // nil until an administrator waits; then it gets the result of the join; capacity 1
}

// approvalRequests holds the requests of the last answerMemory. The zero value is empty.
type approvalRequests struct {
	mu  sync.Mutex // guards all
	all map[gateway.ID]approvalRequest
}

// lockedExpire drops the requests that have not been repeated. The caller holds mu.
func (q *approvalRequests) lockedExpire() {
	maps.DeleteFunc(q.all, func(_ gateway.ID, r approvalRequest) bool {
		return r.approved == nil && time.Since(r.at) >= answerMemory
	})
}

// add records a request. If the gateway is approved, add uses the approval up, and returns its channel.
func (q *approvalRequests) add(r approvalRequest) (approved chan<- error) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.lockedExpire()
	earlier, known := q.all[r.id]
	if !known && len(q.all) >= maxRequests {
		return nil
	}

	if q.all == nil {
		q.all = map[gateway.ID]approvalRequest{}
	}
	q.all[r.id] = r
	return earlier.approved
}

// setApproval gives or withdraws an approval, and returns the gateway's request if there is one.
func (q *approvalRequests) setApproval(id gateway.ID, approved chan error) (r approvalRequest, found bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.lockedExpire()
	if r, found = q.all[id]; found {
		r.approved = approved
		q.all[id] = r
	}
	return r, found
}

func (q *approvalRequests) remove(id gateway.ID) {
	q.mu.Lock()
	defer q.mu.Unlock()
	delete(q.all, id)
}

func (q *approvalRequests) list() []approvalRequest {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.lockedExpire()
	return slices.SortedFunc(maps.Values(q.all), func(a, b approvalRequest) int { return a.id.Compare(b.id) })
}

func (q *approvalRequests) has(id gateway.ID) bool {
	return slices.ContainsFunc(q.list(), func(r approvalRequest) bool { return r.id == id })
}

// errNotInUse is not a RefusedError. A newcomer then goes on looking for the original, and of two gateways that are
// restored after a total loss, neither waits for the other.
var errNotInUse = errors.New("it was restored from a backup, and is not in use")

// admitIfApproved handles the request of a newcomer that crosses sides.
func (m *Manager) admitIfApproved(ctx context.Context, c mesh.Newcomer) error {
	id := gateway.IDOf(c.Key)
	if approved := m.requests.add(approvalRequest{id: id, addr: c.Addr, removed: c.Removed, at: time.Now()}); approved != nil {
		err := m.checkAndAdmit(ctx, c)
		if err == nil {
			m.requests.remove(id)
		}
		approved <- err
		return err
	}

	if m.Phase() == datadir.Restored && !m.servesForGood() {
		return errNotInUse
	}

	if err := m.checkRemovedAreDead(c.Removed); isAliveError(err) {
		return err
	}

	return mesh.NeedsApproval("run `gatemesh gateway admit " + id.String() + "` [at that gateway]")
}

func needsApproval(err error) bool {
	refused, ok := errors.AsType[*mesh.RefusedError](err)
	return ok && refused.NeedsApproval()
}

// approveRequest admits a gateway that has asked for an approval, and reports whether id is such a gateway. It blocks
// until that gateway has asked again.
func (m *Manager) approveRequest(ctx context.Context, id gateway.ID) (found bool, err error) {
	approved := make(chan error, 1)
	r, found := m.requests.setApproval(id, approved)
	if !found {
		return false, nil
	}
	defer m.requests.setApproval(id, nil)

	select {
	case err = <-approved:
	case <-ctx.Done():
		return true, context.Cause(ctx)
	case <-time.After(approvalWait):
		return true, fault.Errorf(fault.Unavailable, "start that gateway, and repeat the command",
			"the gateway at %s has not asked again, and was not admitted", r.addr.Addr())
	}

	if alive, ok := errors.AsType[*mesh.AliveError](err); ok {
		return true, fault.Errorf(fault.Invalid, removedAliveHint(r),
			"the gateway at %s has removed %s, which is alive", r.addr.Addr(), api.OneLine(alive.Name))
	}

	if refused, ok := errors.AsType[*mesh.RefusedError](err); ok {
		return true, fault.Errorf(fault.Invalid, refused.Hint, "%s", refused.Reason)
	}

	if err != nil {
		return true, fault.Errorf(fault.Unavailable, "repeat the command in a moment", "%v", err)
	}
	return true, nil
}

func removedAliveHint(r approvalRequest) string {
	return fmt.Sprintf("stop that gateway; to keep its host, run `gatemesh gateway reset` [at %s], and let it join", r.addr.Addr())
}

// checkRequests reports the gateways that wait for an approval here. The subject of a problem is that gateway's ID.
func (m *Manager) checkRequests() (all []api.Check) {
	names := m.store.GatewayNames()
	for _, r := range m.requests.list() {
		// It was admitted elsewhere.
		if _, admitted := m.store.Admitted(r.id); admitted && !m.IsApart(r.id) {
			continue
		}

		text := fmt.Sprintf("the gateway at %s belongs to another copy of this cluster, as after a restore, and asks to be admitted",
			r.addr.Addr())
		hint := fmt.Sprintf("after a drill, stop that gateway; only if its changes belong into this cluster, "+
			"run `gatemesh gateway admit %s` [at %s]", r.id, m.Self().Name)

		var removed []string
		for _, id := range r.removed {
			if _, member := m.store.Admitted(id); member {
				removed = append(removed, api.OneLine(cmp.Or(names[id], id.String())))
			}
		}
		if len(removed) > 0 {
			slices.Sort(removed)
			text += "; that would remove " + api.NameFew(removed) + " for good"
		}

		if isAliveError(m.checkRemovedAreDead(r.removed)) {
			hint = removedAliveHint(r)
		}
		all = append(all, problem.AdmissionAwaited.About(r.id.String(), text, hint))
	}
	return all
}
