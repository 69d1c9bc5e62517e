//go:build !nextversion

package node

import "context"

// runNext does nothing. Builds that simulate a future version replace it; see next_on.go.
func (n *Node) runNext(context.Context) error { return nil }
