package access

import (
	"context"
	"errors"
	"fmt"
	"net/netip"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/fault"
	"gatemesh/node/api"
)

// A password at the mesh port yields all secrets of the cluster, and nobody types it there often. So the limits are
// lower than at the admin port. Both ports count the same failures: a source that is locked out at one port is locked
// out at the other.
const (
	maxJoinNameFailures = 3
	maxJoinHostFailures = 10
)

var errWrongJoinPassword = fault.Errorf(fault.Unauthenticated,
	fmt.Sprintf("after %d wrong passwords a user is locked for %s; the lock applies only at that gateway, and only to the client's address",
		maxJoinNameFailures, Minutes(lockout)),
	"wrong user name or password")

// AuthorizeJoin succeeds if c are the credentials of a local administrator, who may add a gateway from the given
// address. It returns that administrator as the parent for the gateway's join token. It calls permitted after the
// password was found correct and before the one-time code is consumed, and returns any error from that call. Other
// refusals are a *fault.Error, with the code NeedsCode if the one-time code is missing or wrong.
func (m *Manager) AuthorizeJoin(
	ctx context.Context, from netip.Addr, c api.Credentials, permitted func() error,
) (cluster.Parent, error) {
	u, err := m.store.User(c.Name)
	if err == nil || errors.Is(err, model.ErrNotFound) {
		err = m.checkJoin(ctx, from, u, c, permitted)
	}
	if err != nil {
		return cluster.Parent{}, err
	}
	return cluster.Parent{Person: cluster.PersonID(cluster.MethodPassword, u.ID)}, nil
}

// checkJoin makes the checks of AuthorizeJoin. u is zero if no user has the name in c.
func (m *Manager) checkJoin(
	ctx context.Context, from netip.Addr, u cluster.User, c api.Credentials, permitted func() error,
) error {
	if err := m.checkJoinPassword(ctx, attempt{name: c.Name, host: hostOf(from)}, u, c.Password); err != nil {
		return err
	}
	if u.Stale {
		return fault.Errorf(fault.Forbidden, "set a new password: `gatemesh user password "+u.Name+"` [at a member]",
			"the password is older than the last eviction: the evicted gateway may know it")
	}
	if err := permitted(); err != nil {
		return err
	}
	required := m.store.RequiresTOTP(u.Role)
	if required && u.TOTP == "" {
		return fault.Errorf(fault.Forbidden,
			"set up one-time codes on the web page, or use a join token: `gatemesh token create` [at a member]",
			"administrators must use one-time codes, and the user has none")
	}
	return m.checkCode(ctx, u.Codes(), c.Code, false)
}

// checkJoinPassword checks that u is an administrator with this password. It takes the same time for any other User.
func (m *Manager) checkJoinPassword(ctx context.Context, who attempt, u cluster.User, password string) error {
	if !IsAdmin(u) {
		u.Verifier = ""
	}
	// The lane hashes one password at a time. It takes none of the hashSlots, so that strangers cannot delay logins at
	// the admin port.
	err := m.limits.try(ctx, who, m.limits.joins, func() error {
		ok, err := verifierOrDummy(u.Verifier).matches(ctx, password)
		if err == nil && !ok {
			return errWrongPassword
		}
		return err
	})
	if errors.Is(err, errWrongPassword) {
		return errWrongJoinPassword
	}
	if limited, ok := errors.AsType[*fault.Error](err); ok && limited.Code == fault.TooMany {
		return fault.Errorf(limited.Code,
			"wait, log in at another gateway, or use a join token: `gatemesh token create` [at a member]", "%s", limited.Message)
	}
	return err
}
