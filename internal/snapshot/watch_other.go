//go:build !linux

package snapshot

import "context"

// Watch returns at once: this platform has no signs beside the wall clock.
func Watch(context.Context, func(Sign)) {}
