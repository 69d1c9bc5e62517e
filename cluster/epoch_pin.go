package cluster

import (
	"context"
	"sync/atomic"

	"gatemesh/cluster/crdt"
	"gatemesh/internal/fault"
)

// A request is authenticated at its start, and may then wait for a long time. If a renewal comes in between, a thief's
// request would store a credential with the new mark, or read the new keys. So a request is pinned to the renewals
// under which it began.

// ErrEpochChanged says that a renewal has ended the credentials with which a request began. The error is temporary.
var ErrEpochChanged error = fault.Errorf(fault.Unavailable, "try again; you may have to log in again",
	"the cluster has replaced its keys during the request")

// epochPin holds the result of crdt.ReadRenewalState that a request expects.
type epochPin struct{ state atomic.Pointer[string] }

type epochPinKey struct{}

// PinEpoch returns a context whose writes fail with ErrEpochChanged once this gateway has learned of a renewal, or has
// entered one. A renewal that BeginEpoch issues with that context does not count. Call PinEpoch before checking a
// credential.
//
// The function "check" returns the same error. Call it between reading data and sending that data.
func (s *Store) PinEpoch(ctx context.Context) (_ context.Context, check func() error) {
	pin := &epochPin{}
	state, _ := crdt.ReadRenewalState(s.config.Load()) // after an error, every check fails
	pin.state.Store(&state)
	ctx = context.WithValue(ctx, epochPinKey{}, pin)
	return ctx, func() error { return checkPin(ctx, s.config.Load()) }
}

// checkPin returns ErrEpochChanged if ctx is pinned to other renewals than those of a state.
func checkPin(ctx context.Context, r reader) error {
	pin, ok := ctx.Value(epochPinKey{}).(*epochPin)
	if !ok {
		return nil
	}
	state, err := crdt.ReadRenewalState(r)
	if err == nil && *pin.state.Load() != state {
		return ErrEpochChanged
	}
	return err
}

// movePin pins ctx to another state, if ctx is pinned.
func movePin(ctx context.Context, state string) {
	if pin, ok := ctx.Value(epochPinKey{}).(*epochPin); ok {
		pin.state.Store(&state)
	}
}
