package epoch

import "math/bits"

// set is an immutable set of positions in a graph. The ancestors of an epoch are nearly all earlier positions, so the
// set omits its leading words of ones, and usually takes one word. The zero set is empty.
type set struct {
	full  int      // the number of omitted words
	words []uint64 // the words after those
}

const wordSize = 64

// below returns the set of all positions below n.
func below(n int) set { return set{n / wordSize, []uint64{1<<(n%wordSize) - 1}} }

// end returns the number of words, the omitted words included.
func (s set) end() int { return s.full + len(s.words) }

func (s set) word(i int) uint64 {
	switch {
	case i < s.full:
		return ^uint64(0)
	case i < s.end():
		return s.words[i-s.full]
	}
	return 0
}

func (s set) has(position int) bool { return s.word(position/wordSize)>>(position%wordSize)&1 != 0 }

func (s set) len() int {
	n := s.full * wordSize
	for _, w := range s.words {
		n += bits.OnesCount64(w)
	}
	return n
}

func (s set) with(position int) set {
	words := make([]uint64, max(s.end(), position/wordSize+1)-s.full)
	if i := position/wordSize - s.full; i >= 0 {
		words[i] = 1 << (position % wordSize)
	}
	for i, w := range s.words {
		words[i] |= w
	}
	return set{s.full, words}.trimmed()
}

func (s set) union(o set) set {
	u := set{full: max(s.full, o.full)}
	u.words = make([]uint64, max(s.end(), o.end())-u.full)
	for i := range u.words {
		u.words[i] = s.word(u.full+i) | o.word(u.full+i)
	}
	return u.trimmed()
}

func (s set) trimmed() set {
	for len(s.words) > 0 && s.words[0] == ^uint64(0) {
		s.full++
		s.words = s.words[1:]
	}
	return s
}
