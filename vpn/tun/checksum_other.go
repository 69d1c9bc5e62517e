//go:build !amd64 || purego

package tun

// copySum copies src to dst, which must have room and not overlap it, and returns sum(src, 0).
func copySum(dst, src []byte) uint64 {
	copy(dst, src)
	return sum(src, 0)
}
