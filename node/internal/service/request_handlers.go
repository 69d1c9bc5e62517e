package service

import (
	"context"

	"gatemesh/node/api"
)

// handler is the function that [rpc.Serve] takes. The functions below adapt methods with fewer parameters or results.
type handler[In, Out any] = func(ctx context.Context, ref string, in In) (Out, error)

func noInput[Out any](f func(context.Context) (Out, error)) handler[api.None, Out] {
	return func(ctx context.Context, _ string, _ api.None) (Out, error) { return f(ctx) }
}

func byRef[Out any](f func(context.Context, string) (Out, error)) handler[api.None, Out] {
	return func(ctx context.Context, ref string, _ api.None) (Out, error) { return f(ctx, ref) }
}

func byInput[In, Out any](f func(context.Context, In) (Out, error)) handler[In, Out] {
	return func(ctx context.Context, _ string, in In) (Out, error) { return f(ctx, in) }
}

func actionByRef(f func(context.Context, string) error) handler[api.None, api.None] {
	return func(ctx context.Context, ref string, _ api.None) (api.None, error) { return nil, f(ctx, ref) }
}

func actionByInput[In any](f func(context.Context, In) error) handler[In, api.None] {
	return func(ctx context.Context, _ string, in In) (api.None, error) { return nil, f(ctx, in) }
}
