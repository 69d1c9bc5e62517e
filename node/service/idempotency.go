package service

import (
	"context"
	"errors"

	"gatemesh/cluster"
	"gatemesh/node/api"
)

var _ api.AnswerCache = (*Service)(nil)

// Recall implements [api.AnswerCache].
func (s *Service) Recall(_ context.Context, r api.Request) ([]byte, error) {
	return s.store.Answer(cluster.IdempotencyKey(r))
}

// Remember implements [api.AnswerCache]. A response is not saved if it is too large or the disk is full; the request still
// executes only once.
func (s *Service) Remember(ctx context.Context, r api.Request, answer []byte) error {
	err := s.store.SaveAnswer(ctx, cluster.IdempotencyKey(r), answer)
	if errors.Is(err, cluster.ErrReadOnly) {
		return nil // the store logs ErrReadOnly itself
	}
	return err
}

// once makes the store carry out the transaction of a request only once, however often the request comes.
func once(ctx context.Context) context.Context {
	if r, ok := api.RequestOf(ctx); ok {
		return cluster.WithIdempotencyKey(ctx, cluster.IdempotencyKey(r))
	}
	return ctx
}

// findOnce is FindDevice for the write of a request. It returns cluster.ErrRepeated if the device is not found
// because that write was carried out before, and renamed or removed it.
func (s *Service) findOnce(ctx context.Context, ref string) (cluster.Device, error) {
	d, err := s.store.FindDevice(ref)
	if r, ok := api.RequestOf(ctx); ok && errors.Is(err, cluster.ErrNotFound) {
		if done, e := s.store.Done(cluster.IdempotencyKey(r)); e != nil || done {
			return d, errors.Join(e, cluster.ErrRepeated)
		}
	}
	return d, err
}

// done turns cluster.ErrRepeated into success.
func done(err error) error {
	if errors.Is(err, cluster.ErrRepeated) {
		return nil
	}
	return err
}
