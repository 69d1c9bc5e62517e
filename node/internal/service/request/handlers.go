package request

import (
	"context"

	"gatemesh/node/api"
)

// Handler is the function that [rpc.Serve] takes. The functions below adapt methods with fewer parameters or results.
type Handler[In, Out any] = func(ctx context.Context, ref string, in In) (Out, error)

// NoInput adapts a method that takes neither a name nor an input.
func NoInput[Out any](f func(context.Context) (Out, error)) Handler[api.None, Out] {
	return func(ctx context.Context, _ string, _ api.None) (Out, error) { return f(ctx) }
}

// ByRef adapts a method that takes only the name in the path.
func ByRef[Out any](f func(context.Context, string) (Out, error)) Handler[api.None, Out] {
	return func(ctx context.Context, ref string, _ api.None) (Out, error) { return f(ctx, ref) }
}

// ByInput adapts a method that takes only an input.
func ByInput[In, Out any](f func(context.Context, In) (Out, error)) Handler[In, Out] {
	return func(ctx context.Context, _ string, in In) (Out, error) { return f(ctx, in) }
}

// ActionByRef adapts a method that takes only the name in the path, and has no result.
func ActionByRef(f func(context.Context, string) error) Handler[api.None, api.None] {
	return func(ctx context.Context, ref string, _ api.None) (api.None, error) { return nil, f(ctx, ref) }
}

// ActionByInput adapts a method that takes only an input, and has no result.
func ActionByInput[In any](f func(context.Context, In) error) Handler[In, api.None] {
	return func(ctx context.Context, _ string, in In) (api.None, error) { return nil, f(ctx, in) }
}
