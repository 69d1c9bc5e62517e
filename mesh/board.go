package mesh

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"iter"
	"maps"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
)

const (
	// A digest is a list of headers, and a part is a header followed by a value. A header is a gateway's ID and a
	// boardVersion.
	boardHeader = len(gateway.ID{}) + 12
	maxPostings = maxDigest/boardHeader - 1 // of other gateways
)

// A Board is a [Stream] that holds one value for each gateway. A gateway sets only its own value, and repairs those of
// the others. Nothing is saved: after a restart, a gateway's first value replaces the value of its former process.
// Values are encoded and validated like the payload of a [Method]; see [Decode]. A Board is safe for concurrent use.
type Board[T any] struct {
	self    gateway.ID
	changed chan struct{} // capacity 1

	mu       sync.Mutex // guards postings
	postings map[gateway.ID]posting[T]
}

// posting is the value of one gateway.
type posting[T any] struct {
	version boardVersion
	encoded []byte
	value   T
	valid   bool // encoded could be decoded. An invalid value is passed on all the same, so that the replicas converge.
}

func (p posting[T]) part(of gateway.ID) []byte {
	return append(appendBoardHeader(nil, of, p.version), p.encoded...)
}

// boardVersion orders the values of one gateway.
type boardVersion struct {
	count uint64 // at least the time of writing, in Unix milliseconds
	nonce uint32 // distinguishes two processes that have chosen the same count
}

func (v boardVersion) after(o boardVersion) bool {
	return cmp.Or(cmp.Compare(v.count, o.count), cmp.Compare(v.nonce, o.nonce)) > 0
}

func (v boardVersion) mark() [2]uint64 { return [2]uint64{v.count, uint64(v.nonce)} }

func (v boardVersion) next() boardVersion {
	return boardVersion{max(v.count+1, uint64(max(0, time.Now().UnixMilli()))), rand.Uint32()}
}

// isPlausible reports whether v leaves room for later versions. The limit grows with time, so that a gateway can also
// replace a forged value that had the highest version.
func (v boardVersion) isPlausible() bool {
	return v.count <= math.MaxInt64+uint64(max(0, time.Now().UnixMilli()))
}

func appendBoardHeader(b []byte, id gateway.ID, v boardVersion) []byte {
	return binary.BigEndian.AppendUint32(binary.BigEndian.AppendUint64(append(b, id[:]...), v.count), v.nonce)
}

// parseBoardHeader needs at least boardHeader bytes.
func parseBoardHeader(b []byte) (id gateway.ID, v boardVersion) {
	b = b[copy(id[:], b):]
	return id, boardVersion{binary.BigEndian.Uint64(b), binary.BigEndian.Uint32(b[8:])}
}

// NewBoard returns the empty replica of gateway self.
func NewBoard[T any](self gateway.ID) *Board[T] {
	return &Board[T]{self: self, changed: make(chan struct{}, 1), postings: map[gateway.ID]posting[T]{}}
}

// Set replaces this gateway's value. The Board keeps value, which must not be modified afterwards. Set fails if the
// encoded value is larger than 255 KiB.
func (b *Board[T]) Set(value T) error {
	encoded, err := encodePayload(value)
	if err != nil {
		return fmt.Errorf("encode %T: %w", value, err)
	}
	if len(encoded) > maxPart-1024 {
		return fmt.Errorf("%T of %d bytes is too large for a board", value, len(encoded))
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.postings[b.self] = posting[T]{b.postings[b.self].version.next(), encoded, value, true}
	loop.Wake(b.changed)
	return nil
}

// Of returns the last value of a gateway, which the caller must not modify. It returns false if no valid value has
// arrived. The value is current only while that gateway is linked and synced.
func (b *Board[T]) Of(id gateway.ID) (value T, known bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	p := b.postings[id]
	return p.value, p.valid
}

// Prune forgets the values of the other gateways for which departed returns true. It holds no lock while it calls
// departed.
func (b *Board[T]) Prune(departed func(gateway.ID) bool) {
	for id := range b.snapshot() {
		if id != b.self && departed(id) {
			b.mu.Lock()
			delete(b.postings, id)
			b.mu.Unlock()
		}
	}
}

func (b *Board[T]) snapshot() map[gateway.ID]posting[T] {
	b.mu.Lock()
	defer b.mu.Unlock()
	return maps.Clone(b.postings)
}

// Digest implements [State].
func (b *Board[T]) Digest() []byte {
	b.mu.Lock()
	defer b.mu.Unlock()
	digest := make([]byte, 0, len(b.postings)*boardHeader)
	for _, id := range slices.SortedFunc(maps.Keys(b.postings), gateway.ID.Compare) {
		digest = appendBoardHeader(digest, id, b.postings[id].version)
	}
	return digest
}

// Delta implements [State].
func (b *Board[T]) Delta(digest []byte) iter.Seq2[[]byte, error] {
	return func(yield func([]byte, error) bool) {
		lacking := b.snapshot()
		for rest := digest; len(rest) >= boardHeader; rest = rest[boardHeader:] {
			if id, theirs := parseBoardHeader(rest); !lacking[id].version.after(theirs) {
				delete(lacking, id)
			}
		}
		for id, p := range lacking {
			if !yield(p.part(id), nil) {
				return
			}
		}
	}
}

// Mark implements [Stream].
func (b *Board[T]) Mark() [2]uint64 {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.postings[b.self].version.mark()
}

// Since implements [Stream].
func (b *Board[T]) Since(mark [2]uint64) (parts [][]byte, next [2]uint64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	own := b.postings[b.self]
	if own.version.mark() == mark {
		return nil, mark
	}
	return [][]byte{own.part(b.self)}, own.version.mark()
}

// Merge implements [State]. It fails only for a part without a header: any other error would keep the link from
// becoming synced.
func (b *Board[T]) Merge(part []byte) (behind bool, err error) {
	if len(part) < boardHeader {
		return false, fmt.Errorf("%w: part of a board", ErrMalformed)
	}
	id, version := parseBoardHeader(part)
	b.mu.Lock()
	defer b.mu.Unlock()
	p, exists := b.postings[id]
	switch {
	case !version.after(p.version) || !version.isPlausible():
	case id == b.self: // from a former process, whose clock was ahead
		p.version = version.next()
		b.postings[id] = p
		loop.Wake(b.changed)
	case exists || len(b.postings) < maxPostings:
		encoded := slices.Clone(part[boardHeader:])
		value, invalid := Decode[T](encoded)
		b.postings[id] = posting[T]{version, encoded, value, invalid == nil}
	}
	return false, nil
}

// Changed implements [State].
func (b *Board[T]) Changed() <-chan struct{} { return b.changed }
