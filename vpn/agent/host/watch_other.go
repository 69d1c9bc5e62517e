//go:build !linux

package host

import (
	"context"
	"slices"
	"time"

	"gatemesh/node/loop"
)

// Watch calls changed whenever the host's addresses or routes have changed, until ctx ends; then it returns
// nil. The interface named ignore does not count. It looks once a second.
func Watch(ctx context.Context, ignore string, changed func()) error {
	ticker := time.Tick(time.Second)
	last, _ := readNetwork() // early in a boot this fails; the first success then counts as a change
	for loop.Wait(ctx, nil, ticker) {
		// After an error the next tick reads the network again.
		if now, err := readNetwork(); err == nil && !slices.Equal(now.describe(ignore), last.describe(ignore)) {
			last = now
			changed()
		}
	}
	return nil
}
