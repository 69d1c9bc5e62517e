//go:build !purego

#include "textflag.h"

// func copySumAVX2(dst, src *byte, n int) uint64
//
// Y0 adds the low halves of 64-bit words and Y1 the high halves, so no carry is lost.
TEXT ·copySumAVX2(SB), NOSPLIT, $0-32
	MOVQ     dst+0(FP), DI
	MOVQ     src+8(FP), SI
	MOVQ     n+16(FP), CX
	VPXOR    Y0, Y0, Y0
	VPXOR    Y1, Y1, Y1
	VPCMPEQD Y2, Y2, Y2
	VPSRLQ   $32, Y2, Y2

loop:
	VMOVDQU (SI), Y3
	VMOVDQU Y3, (DI)
	VPAND   Y2, Y3, Y4
	VPSRLQ  $32, Y3, Y3
	VPADDQ  Y4, Y0, Y0
	VPADDQ  Y3, Y1, Y1
	ADDQ    $32, SI
	ADDQ    $32, DI
	SUBQ    $32, CX
	JNZ     loop

	VPADDQ       Y1, Y0, Y0
	VEXTRACTI128 $1, Y0, X1
	VPADDQ       X1, X0, X0
	VPSRLDQ      $8, X0, X1
	VPADDQ       X1, X0, X0
	VMOVQ        X0, AX
	VZEROUPPER
	MOVQ         AX, ret+24(FP)
	RET
