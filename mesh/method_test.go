package mesh

import (
	"bytes"
	"context"
	"errors"
	"testing"

	"gatemesh/internal/gateway"
)

// loopback answers calls with its own handlers, and keeps both copies of the last request.
type loopback struct {
	handlers       map[string]Handler
	sent, received []byte
}

func (l *loopback) Handle(kind string, fn Handler) { l.handlers[kind] = fn }

func (l *loopback) Call(ctx context.Context, to gateway.ID, kind string, payload []byte) ([]byte, error) {
	l.sent = payload
	l.received = bytes.Clone(payload)
	return l.handlers[kind](ctx, to, l.received)
}

type secretRequest struct{ Secret []byte }

func (r *secretRequest) Valid() bool { return len(r.Secret) > 0 }

// A Method wipes the encoded request on both sides, and passes only valid requests to its handler.
func TestMethod(t *testing.T) {
	const reveal Method[secretRequest, []byte] = "reveal"
	l := &loopback{handlers: map[string]Handler{}}
	reveal.Handle(l, func(_ context.Context, _ gateway.ID, r secretRequest) ([]byte, error) { return r.Secret, nil })
	secret := []byte("s3cr3t")
	if got, err := reveal.Call(t.Context(), l, gateway.ID{}, secretRequest{secret}); err != nil || !bytes.Equal(got, secret) {
		t.Errorf("Call() = %q, %v, want %q", got, err, secret)
	}
	if bytes.Contains(l.sent, secret) || bytes.Contains(l.received, secret) {
		t.Errorf("the secret stays in memory: sent %q, received %q", l.sent, l.received)
	}
	if _, err := reveal.Call(t.Context(), l, gateway.ID{}, secretRequest{}); !errors.Is(err, ErrMalformed) {
		t.Errorf("Call(an invalid request) = %v, want ErrMalformed", err)
	}
}

func TestDecodeLimits(t *testing.T) {
	for name, payload := range map[string][]byte{
		"long array":        must(encMode.Marshal(make([]int, 1<<14+1))),
		"deep nesting":      append(bytes.Repeat([]byte{0x81}, 9), 0),
		"duplicate key":     {0xa2, 1, 1, 1, 2},
		"tag":               {0xc1, 0},
		"indefinite length": {0x9f, 0xff},
	} {
		if _, err := Decode[any](payload); !errors.Is(err, ErrMalformed) {
			t.Errorf("Decode(%s) = %v, want ErrMalformed", name, err)
		}
	}
}
