package synthetic

import (
	"context"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/internal/loop"
	"gatemesh/vpn/netstack"
	"gatemesh/vpn/tun"
)

// recheckPause is the least time between two checks of all open flows.
const recheckPause = 250 * time.Millisecond

// Exit carries the flows of devices to synthetic addresses, in a userspace stack of its own. It creates the stack for
// the first packet.
type Exit struct {
	open    func() (*netstack.Stack, error)
	stack   atomic.Pointer[netstack.Stack] // nil before the first packet
	created chan struct{}                  // closed when stack is set
	changed chan struct{}                  // capacity 1; see RulesChanged

	mu     sync.Mutex // guards the field below, and serializes the calls of open
	closed bool
}

// NewExit returns an Exit. The function open creates a stack with [netstack.Config.Resolve].
func NewExit(open func() (*netstack.Stack, error)) *Exit {
	return &Exit{open: open, created: make(chan struct{}), changed: make(chan struct{}, 1)}
}

// RulesChanged has Run end the open flows that [netstack.Config.Permits] now refuses. The filter cannot, because it sees
// neither their names nor their servers. RulesChanged does not block.
func (x *Exit) RulesChanged() { loop.Wake(x.changed) }

// Write implements [vpn.Config.DomainExit].
func (x *Exit) Write(packets [][]byte, offset int) {
	stack := x.stack.Load()
	if stack == nil {
		stack = x.create()
	}
	if stack != nil {
		_, _ = stack.Write(packets, offset) // fails only after Close
	}
}

// create returns the stack, or nil if Run has ended or open fails. The next packet tries again.
func (x *Exit) create() *netstack.Stack {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.stack.Load() != nil || x.closed {
		return x.stack.Load()
	}
	stack, err := x.open()
	if err != nil {
		return nil
	}
	x.stack.Store(stack)
	close(x.created)
	return stack
}

// Run has send, which is [vpn.Engine.ReadDomainExit], read the packets for devices until ctx ends. Then it closes all
// flows.
func (x *Exit) Run(ctx context.Context, send func(context.Context, tun.Reader) error) error {
	g, ctx := errgroup.WithContext(ctx)
	if loop.Wait(ctx, x.created, nil) {
		for _, r := range x.stack.Load().Readers(tun.MaxQueues()) {
			g.Go(func() error { return send(ctx, r) })
		}
		for loop.Wait(ctx, x.changed, nil) {
			x.stack.Load().Recheck()
			_ = loop.Sleep(ctx, recheckPause) // Wait notices the end of ctx
		}
	}
	x.mu.Lock()
	x.closed = true
	x.mu.Unlock()
	if stack := x.stack.Load(); stack != nil {
		_ = stack.Close() // never fails
	}
	return g.Wait()
}

// Stack returns the stack, or nil if no packet has come yet.
func (x *Exit) Stack() *netstack.Stack { return x.stack.Load() }

// InUse implements [Config.InUse].
func (x *Exit) InUse() []netip.Addr {
	if stack := x.stack.Load(); stack != nil {
		return stack.Destinations()
	}
	return nil
}
