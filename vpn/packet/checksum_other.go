//go:build !amd64 || purego

package packet

// copySum copies src to dst and returns sum(src, 0). dst must be large enough and must not overlap src.
func copySum(dst, src []byte) uint64 {
	copy(dst, src)
	return sum(src, 0)
}
