//go:build !purego

package tun

import "golang.org/x/sys/cpu"

// copySum copies src to dst, which must have room and not overlap it, and returns sum(src, 0) or a value that folds to
// the same. It reads src once.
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
