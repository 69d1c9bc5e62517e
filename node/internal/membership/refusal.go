package membership

import (
	"cmp"
	"errors"
	"net/netip"
	"slices"
	"time"

	"gatemesh/cluster"
	"gatemesh/internal/fault"
	"gatemesh/mesh"
	"gatemesh/node/api"
)

// severity says how likely it is that a failure to join will last.
type severity int

const (
	temporary severity = iota // a member is unreachable, busy or not ready
	// mismatch is another key, version, cluster or gateway. The answer may be unauthenticated, and so counts only if it
	// comes from an address that the operator has named.
	mismatch
	final // an authenticated member refuses by policy, or the gateway's own flags or files are at fault
	// mustAct is a refusal by an authenticated member after which the same request must not be sent again.
	mustAct
)

// gradedError is an error with a severity.
type gradedError struct {
	error
	severity severity
}

func (e gradedError) Unwrap() error { return e.error }

// severityOf returns the severity of a gradedError. Of other errors, a *fault.Error is final, except a full disk.
func severityOf(err error) severity {
	if graded, ok := errors.AsType[gradedError](err); ok {
		return graded.severity
	}
	if _, ok := errors.AsType[*fault.Error](err); ok && !errors.Is(err, cluster.ErrReadOnly) {
		return final
	}
	return temporary
}

func isAliveError(err error) bool { return errors.As(err, new(*mesh.AliveError)) }

// isRefusal reports whether a gateway has answered a request to join, and has not granted it.
func isRefusal(err error) bool {
	return errors.Is(err, mesh.ErrWrongKey) || errors.Is(err, mesh.ErrNotMember) ||
		errors.As(err, new(*mesh.RefusedError))
}

// round is one attempt to join, at all members.
type round struct {
	began   time.Time
	targets []joinTarget
	results []error // for each target; empty if no request was sent
	err     error   // why some or all members were not asked
}

// failure returns the most severe error of a round in which no member has admitted the gateway; of equally severe
// errors, that of the first member. token is nil for the cluster key.
func (r round) failure(token *JoinToken) error {
	isExpected := func(err error) bool { return !errors.Is(err, mesh.ErrWrongMember) }
	if len(r.results) > 0 && !slices.ContainsFunc(r.results, isExpected) {
		var at []string
		for _, a := range slices.Compact(targetAddrs(r.targets)) {
			at = append(at, a.String())
		}
		return gradedError{fault.Errorf(fault.Invalid,
			"create another join token if that gateway was reinstalled; otherwise somebody may be intercepting the connection",
			"the gateway at %v is not the one that issued the join token", api.NameFew(at)), mismatch}
	}
	worst := r.err
	if worst == nil {
		worst = errNoMember
	}
	for i, result := range slices.Backward(r.results) {
		if err := explainRefusal(r.targets[i].addr, result, token); severityOf(err) >= severityOf(worst) {
			worst = err
		}
	}
	return worst
}

var errNoMember = errors.New("no member of the cluster was found")

// explainRefusal adds a hint and a severity to the error of a request to the member at the given address. A wrong
// secret gets the code fault.Invalid, because fault.Unauthenticated would suggest a failed login at this gateway.
func explainRefusal(at netip.AddrPort, err error, token *JoinToken) error {
	var refused *mesh.RefusedError
	var other *mesh.WrongGatewayError
	switch {
	case errors.Is(err, mesh.ErrIDTaken):
		return gradedError{err, mustAct}
	case errors.As(err, &refused):
		e := fault.Errorf(fault.Invalid, cmp.Or(refused.Hint, "ask an administrator of the cluster"),
			"the gateway at %s refuses: %s", at, refused.Reason)
		switch {
		case refused.Final:
			return gradedError{e, final}
		case refused.VersionMismatch():
			e.Hint = "update the older of the two gateways"
			return gradedError{e, mismatch}
		case refused.Reason == needsCode:
			e.Code = fault.NeedsCode
		}
		return gradedError{e, temporary}
	case errors.Is(err, mesh.ErrWrongKey) && token != nil:
		return gradedError{
			fault.Errorf(fault.Invalid, newTokenHint, "the join token is for another cluster, not the one at %s", at),
			mismatch,
		}
	case errors.Is(err, mesh.ErrWrongKey):
		return gradedError{fault.Errorf(fault.Invalid,
			"use the key that `gatemesh key show` [at a member of that cluster] prints",
			"the cluster at %s has another key", at), mismatch}
	case errors.As(err, &other):
		return gradedError{
			fault.Errorf(fault.Invalid, "somebody may be intercepting the connection; the password was not sent",
				"%v", other),
			mismatch,
		}
	case errors.Is(err, errPartialJoin):
		return gradedError{err, mismatch}
	}
	return err
}
