//go:build !purego

package packet

import "golang.org/x/sys/cpu"

// copySum copies src to dst and computes the checksum of src in the same pass. The result equals sum(src, 0) after both
// are folded. dst must be large enough and must not overlap src.
func copySum(dst, src []byte) uint64 {
	var acc uint64
	if n := len(src) &^ 31; n > 0 && cpu.X86.HasAVX2 {
		acc = copySumAVX2(&dst[:n][0], &src[0], n)
		dst, src = dst[n:], src[n:]
	}
	copy(dst, src)
	return sum(src, acc)
}

// copySumAVX2 copies n bytes, a positive multiple of 32, and returns the plain sum of their 32-bit words.
//
//go:noescape
func copySumAVX2(dst, src *byte, n int) uint64
