// Package request has the functions that most operations need: executing a repeated request only once, finding the
// object that a request names, and converting the errors of the store.
package request

import (
	"context"
	"errors"

	"gatemesh/cluster"
	"gatemesh/node/api/rpc"
)

// Once adds the request's idempotency key to ctx. The store then executes the request's transaction only once, even if
// the request is repeated.
func Once(ctx context.Context) context.Context {
	if r, ok := rpc.RequestOf(ctx); ok {
		return cluster.WithIdempotencyKey(ctx, cluster.IdempotencyKey(r))
	}
	return ctx
}

// Done turns cluster.ErrRepeated into success.
func Done(err error) error {
	if errors.Is(err, cluster.ErrRepeated) {
		return nil
	}
	return err
}

// DoOnce calls the given function, which must make a single write. It skips the call if an earlier attempt of the same
// request already made that write.
func DoOnce(ctx context.Context, store *cluster.Store, do func(context.Context) error) error {
	if r, ok := rpc.RequestOf(ctx); ok {
		if done, err := store.IsRepeated(cluster.IdempotencyKey(r)); err != nil || done {
			return err
		}
	}
	return Done(do(Once(ctx)))
}
