//go:build !linux

package host

import (
	"context"
	"slices"
	"time"

	"gatemesh/node/loop"
)

// Watch calls changed whenever the host's addresses or routes change, and returns nil when ctx is done. It polls once a second
// and ignores the interface named ignore.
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
