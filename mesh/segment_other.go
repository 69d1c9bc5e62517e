//go:build !unix

package mesh

import "syscall"

// limitSegments does nothing: Windows does not let programs set the segment size.
func limitSegments(_, _ string, _ syscall.RawConn) error { return nil }
