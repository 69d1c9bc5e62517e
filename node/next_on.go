//go:build nextversion

package node

import (
	"context"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"gatemesh/internal/loop"
)

// runNext simulates a future version for mixed-version tests. It writes the contents of the file "next" in the data
// directory to the store, as an entity of a kind that older versions do not know. The write succeeds as soon as all
// gateways support that kind. runNext logs the stored values, and the tests read that log.
func (n *Node) runNext(ctx context.Context) error {
	var known []string
	var written, refused string
	tick := time.Tick(100 * time.Millisecond)
	for loop.Wait(ctx, nil, tick) {
		if b, err := os.ReadFile(filepath.Join(n.cfg.Data, "next")); err == nil && string(b) != written {
			err := n.store.PutNext(ctx, "colour", string(b))
			switch {
			case err == nil:
				written = string(b)
				refused = ""
				n.log.Info("next is written", "value", written)
			case err.Error() != refused:
				refused = err.Error()
				n.log.Info("next is refused", "value", string(b), "why", refused)
			}
		}
		if recent, err := n.store.Next(); err == nil && !slices.Equal(recent, known) {
			known = recent
			n.log.Info("next is known", "all", strings.Join(recent, ", "))
		}
	}
	return nil
}
