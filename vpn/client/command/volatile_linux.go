package command

import "golang.org/x/sys/unix"

// isVolatile reports whether a directory is in memory or on an overlay, and so probably loses its changes at the next
// boot.
func isVolatile(dir string) bool {
	var fs unix.Statfs_t
	if unix.Statfs(dir, &fs) != nil {
		return false
	}
	kind := uint32(fs.Type) // its type depends on the architecture
	return kind == unix.TMPFS_MAGIC || kind == unix.RAMFS_MAGIC || kind == unix.OVERLAYFS_SUPER_MAGIC
}
