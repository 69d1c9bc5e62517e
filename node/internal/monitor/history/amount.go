package history

import "math/bits"

// amount is an order-preserving 16-bit float: exact below 2,048, and within 0.05 % above.
type amount uint16

const maxAmount amount = 41 << 10 // one petabyte; the cap keeps sums from overflowing

func amountOf(n uint64) amount {
	shift := bits.Len64(n) - 11
	if shift <= 0 {
		return amount(n)
	}
	return min(amount(shift<<10)+amount((n>>(shift-1)+1)>>1), maxAmount)
}

func (a amount) value() uint64 {
	a = min(a, maxAmount)
	if a < 1<<11 {
		return uint64(a)
	}
	return uint64(a&1023|1024) << (a>>10 - 1)
}
