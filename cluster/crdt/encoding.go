package crdt

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"iter"
	"slices"
)

// The encoding of a cell begins with what the cells of one write have in common:
//
//	stamp 32 │ seq │ generation │ rank │ flags │ supersedes │ field │ value
//
// The numbers are uvarints, and each of the last three items is preceded by its length in bytes. A later version may
// define more flags, and append more items. Both are preserved in Cell.Raw.
//
// A list of cells, on the disk or in a delta, omits the prefix that each cell shares with the cell before. So adjacent
// cells of one write store their stamp, sequence number and generation once. Each cell of the list is:
//
//	length of the shared prefix │ length of the rest │ rest

const (
	flagSuspended = 1 << 0

	minCell = stampSize + 7 // bytes of a cell's encoding
	maxCell = MaxValue + 4<<10
)

// Encoded returns the cell with its encoding in Raw.
func (c Cell) Encoded() Cell {
	var flags uint64
	if c.Suspended {
		flags |= flagSuspended
	}
	supersedes := len(c.Supersedes) * stampSize
	b := make([]byte, 0, minCell+2*binary.MaxVarintLen64+supersedes+len(c.Field)+len(c.Value))
	b = c.Stamp.Append(b)
	for _, n := range [...]uint64{c.Seq, c.Generation, c.Rank, flags, uint64(supersedes)} {
		b = binary.AppendUvarint(b, n)
	}
	for _, s := range c.Supersedes {
		b = s.Append(b)
	}
	b = appendSized(b, c.Field)
	c.Raw = slices.Clip(appendSized(b, c.Value))
	return c
}

// decodeCell decodes a cell. The result retains raw, and its value points into raw. An error wraps ErrInvalidPart.
func decodeCell(raw []byte) (Cell, error) {
	if len(raw) < minCell || len(raw) > maxCell {
		return Cell{}, fmt.Errorf("cell of %d bytes: %w", len(raw), ErrInvalidPart)
	}
	c := Cell{Stamp: decodeStamp(raw), Raw: raw}
	s := scanner{rest: raw[stampSize:]}
	c.Seq = s.number(MaxCount - 1)
	c.Generation = s.number(MaxCount - 1)
	c.Rank = s.number(MaxCount - 1)
	c.Suspended = s.number(MaxCount-1)&flagSuspended != 0
	supersedes := s.sized(4 * maxSupersedes * stampSize)
	c.Field = string(s.sized(maxField))
	c.Value = s.sized(MaxValue)
	switch {
	case s.failed, len(supersedes)%stampSize != 0,
		c.Seq == 0, c.Stamp.Time >= MaxCount, c.Field == "" && c.Generation == 0:
		return Cell{}, fmt.Errorf("%w: cell out of bounds", ErrInvalidPart)
	}
	for b := range slices.Chunk(supersedes, stampSize) {
		c.Supersedes = append(c.Supersedes, decodeStamp(b))
	}
	return c, nil
}

// decodeStamp reads what Stamp.Append has written at the start of b.
func decodeStamp(b []byte) Stamp { return Stamp{binary.BigEndian.Uint64(b), ReplicaID(b[8:stampSize])} }

// appendCell appends the encoding raw to a list of cells whose last encoding is previous; nil if the list is empty.
func appendCell(list, previous, raw []byte) []byte {
	shared := 0
	for shared < min(len(previous), len(raw)) && previous[shared] == raw[shared] {
		shared++
	}
	return appendSized(binary.AppendUvarint(list, uint64(shared)), raw[shared:])
}

// measureCells returns the number of cells in a list, and the total size of their encodings. A short list can stand for
// many large cells, so the list is refused if that size exceeds limit. An error wraps ErrInvalidPart.
func measureCells(list []byte, limit int) (count, size int, err error) {
	s := scanner{rest: list}
	for length := 0; len(s.rest) > 0; count++ {
		shared := int(s.number(uint64(length)))
		length = shared + len(s.sized(maxCell))
		size += length
		if s.failed || length < minCell || size > limit {
			return 0, 0, fmt.Errorf("%w: list of cells out of bounds", ErrInvalidPart)
		}
	}
	return count, size, nil
}

// encodingsOf yields the encodings of the cells in a list that measureCells has accepted. Each is valid until the next.
func encodingsOf(list []byte) iter.Seq[[]byte] {
	return func(yield func([]byte) bool) {
		raw := make([]byte, 0, 512)
		for s := (scanner{rest: list}); len(s.rest) > 0; {
			raw = raw[:s.number(uint64(len(raw)))]
			raw = append(raw, s.sized(maxCell)...)
			if !yield(raw) {
				return
			}
		}
	}
}

// decodeCells decodes a list of cells whose encodings have at most limit bytes in all. The result does not retain list.
// An error wraps ErrInvalidPart.
func decodeCells(list []byte, limit int) ([]Cell, error) {
	count, size, err := measureCells(list, limit)
	if err != nil {
		return nil, err
	}
	cells := make([]Cell, 0, count)
	encodings := make([]byte, 0, size)
	for raw := range encodingsOf(list) {
		start := len(encodings)
		encodings = append(encodings, raw...)
		c, err := decodeCell(slices.Clip(encodings[start:]))
		if err != nil {
			return nil, err
		}
		cells = append(cells, c)
	}
	return cells, nil
}

// appendCellsOf is like decodeCells for a stored entity, but decodes only the cells of one write, and appends them.
func appendCellsOf(cells []Cell, list []byte, write dot) ([]Cell, error) {
	if _, _, err := measureCells(list, maxMergedEntity); err != nil {
		return nil, err
	}
	for raw := range encodingsOf(list) {
		if seq, _ := binary.Uvarint(raw[stampSize:]); seq != write.seq || decodeStamp(raw).Replica != write.replica {
			continue
		}
		c, err := decodeCell(slices.Clip(bytes.Clone(raw)))
		if err != nil {
			return nil, err
		}
		cells = append(cells, c)
	}
	return cells, nil
}

// Encode returns the stored form: the list of the entity's cells.
func (e *Entity) Encode() []byte {
	list := make([]byte, 0, 2048) // on the stack; a change may retain the result for each device
	var previous []byte
	for i := range e.Cells {
		list = appendCell(list, previous, e.Cells[i].Raw)
		previous = e.Cells[i].Raw
	}
	return bytes.Clone(list)
}

// DecodeEntity reads the stored form. The result does not retain b.
func DecodeEntity(b []byte) (*Entity, error) {
	cells, err := decodeCells(b, maxMergedEntity)
	if err != nil {
		return nil, fmt.Errorf("decode entity: %w", err)
	}
	return &Entity{cells}, nil
}

// appendSized appends the length of v as a uvarint, and then v.
func appendSized[T string | []byte](b []byte, v T) []byte {
	return append(binary.AppendUvarint(b, uint64(len(v))), v...)
}

// scanner reads the items of an encoding. Once an item is cut short or exceeds its limit, failed is set and all results
// are zero.
type scanner struct {
	rest   []byte
	failed bool
}

// number reads a uvarint.
func (s *scanner) number(limit uint64) uint64 {
	v, n := binary.Uvarint(s.rest)
	if n <= 0 || v > limit {
		*s = scanner{failed: true}
		return 0
	}
	s.rest = s.rest[n:]
	return v
}

// sized reads what appendSized has written. The result points into the input, and is nil if it is empty.
func (s *scanner) sized(limit int) []byte {
	n := int(s.number(uint64(limit)))
	if n > len(s.rest) {
		*s = scanner{failed: true}
		return nil
	}
	if n == 0 {
		return nil
	}
	b := s.rest[:n:n]
	s.rest = s.rest[n:]
	return b
}
