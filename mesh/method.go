package mesh

import (
	"context"
	"errors"
	"fmt"

	"github.com/fxamacker/cbor/v2"

	"gatemesh/internal/gateway"
)

// ErrMalformed means that a payload cannot be decoded or is not valid. The error never quotes the payload.
var ErrMalformed = errors.New("malformed payload")

// A Caller makes calls to other members. [Mesh] implements it.
type Caller interface {
	Call(ctx context.Context, to gateway.ID, kind string, payload []byte) ([]byte, error)
}

// A Sender sends messages to other members. [Mesh] implements it.
type Sender interface {
	Send(to gateway.ID, kind string, payload []byte) error
}

// A Mux passes messages and calls to their handlers. [Mesh] implements it.
type Mux interface {
	Handle(kind string, fn Handler)
}

// A Method is a kind of call with a typed request and response. Its value is the name on the wire. See [Decode] for the
// encoding and its limits.
type Method[Req, Resp any] string

// Handle sets the function that answers the method. The function gets only valid requests; see [Handler] for
// concurrency and errors.
func (k Method[Req, Resp]) Handle(m Mux, fn func(ctx context.Context, from gateway.ID, request Req) (Resp, error)) {
	m.Handle(string(k), func(ctx context.Context, from gateway.ID, payload []byte) ([]byte, error) {
		request, err := Decode[Req](payload)
		wipe[Req](payload)
		if err != nil {
			return nil, err
		}
		response, err := fn(ctx, from, request)
		if err != nil {
			return nil, err
		}
		return encodePayload(response)
	})
}

// Call calls the method on a member. It returns the errors of [Mesh.Call], or ErrMalformed if the response is invalid.
func (k Method[Req, Resp]) Call(ctx context.Context, c Caller, to gateway.ID, request Req) (response Resp, err error) {
	payload, err := encodePayload(request)
	if err != nil {
		return response, err
	}
	defer wipe[Req](payload)
	answer, err := c.Call(ctx, to, string(k), payload)
	if err != nil {
		return response, err
	}
	return Decode[Resp](answer)
}

// A Message is a [Method] without a response.
type Message[T any] string

// Handle sets the function that receives the message. The function gets only valid messages.
func (k Message[T]) Handle(m Mux, fn func(from gateway.ID, message T) error) {
	Method[T, struct{}](k).Handle(m, func(_ context.Context, from gateway.ID, message T) (struct{}, error) {
		return struct{}{}, fn(from, message)
	})
}

// Send queues the message for a member, as [Mesh.Send] does. It never blocks.
func (k Message[T]) Send(s Sender, to gateway.ID, message T) error {
	payload, err := encodePayload(message)
	if err != nil {
		return err
	}
	defer wipe[T](payload)
	return s.Send(to, string(k), payload)
}

// Call sends the message and waits until the member has handled it. Errors are those of [Mesh.Call].
func (k Message[T]) Call(ctx context.Context, c Caller, to gateway.ID, message T) error {
	_, err := Method[T, struct{}](k).Call(ctx, c, to, message)
	return err
}

var payloadMode = must(cbor.DecOptions{
	DupMapKey:        cbor.DupMapKeyEnforcedAPF,
	IndefLength:      cbor.IndefLengthForbidden,
	TagsMd:           cbor.TagsForbidden,
	MaxNestedLevels:  8,
	MaxArrayElements: 1 << 14,
	MaxMapPairs:      256,
}.DecMode())

// Decode decodes the payload of a [Method] or [Message]. A []byte is the payload itself, and struct{} ignores the
// payload. Other types are CBOR with at most 8 levels, 16,384 elements in an array and 256 pairs in a map; unknown
// fields are ignored. If *T has a method Valid() bool, that method must return true; it may also normalise its
// receiver. The only error is ErrMalformed, with the zero value.
func Decode[T any](payload []byte) (T, error) {
	var v, zero T
	switch p := any(&v).(type) {
	case *struct{}:
	case *[]byte:
		*p = payload
	default:
		checked, ok := p.(interface{ Valid() bool })
		if payloadMode.Unmarshal(payload, p) != nil || (ok && !checked.Valid()) {
			return zero, fmt.Errorf("%w: not a %T", ErrMalformed, zero)
		}
	}
	return v, nil
}

func encodePayload(v any) ([]byte, error) {
	switch v := v.(type) {
	case struct{}:
		return nil, nil
	case []byte:
		return v, nil
	}
	return encMode.Marshal(v)
}

// wipe zeroes an encoded request, which may hold session keys. If T is []byte, the payload is the caller's own slice
// and is left unchanged.
func wipe[T any](payload []byte) {
	if _, raw := any((*T)(nil)).(*[]byte); !raw {
		clear(payload)
	}
}
