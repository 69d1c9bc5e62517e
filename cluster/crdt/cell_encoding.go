package crdt

import (
	"encoding/binary"
	"fmt"
	"slices"
	"unicode/utf8"

	"github.com/fxamacker/cbor/v2"
)

// Major types of CBOR (RFC 8949, section 3.1).
const (
	cborNumber = 0
	cborBytes  = 2
	cborText   = 3
	cborArray  = 4
	cborMap    = 5
)

// wireCell is a cell in CBOR. Unknown keys are preserved in cell.raw.
type wireCell struct {
	Field      string `cbor:"1,keyasint"`
	Generation uint64 `cbor:"2,keyasint,omitempty"`
	Rank       uint64 `cbor:"3,keyasint,omitempty"`
	Time       uint64 `cbor:"4,keyasint"`
	Replica    []byte `cbor:"5,keyasint"`
	Seq        uint64 `cbor:"6,keyasint"`
	Supersedes []byte `cbor:"7,keyasint,omitempty"`
	Value      []byte `cbor:"8,keyasint,omitempty"`
}

// Encoded returns the cell with its encoding in raw: what encoder makes of a wireCell, without reflection.
func (c Cell) Encoded() Cell {
	const others = 96 // bytes of keys, numbers and the replica, at most
	b := append(make([]byte, 0, others+len(c.Field)+len(c.Supersedes)*stampSize+len(c.Value)), cborMap<<5)
	put := func(key, major byte, n uint64) {
		b[0]++
		b = appendHead(append(b, key), major, n)
	}
	put(1, cborText, uint64(len(c.Field)))
	b = append(b, c.Field...)
	if c.Generation > 0 {
		put(2, cborNumber, c.Generation)
	}
	if c.Rank > 0 {
		put(3, cborNumber, c.Rank)
	}
	put(4, cborNumber, c.Stamp.Time)
	put(5, cborBytes, uint64(len(c.Stamp.Replica)))
	b = append(b, c.Stamp.Replica[:]...)
	put(6, cborNumber, c.Seq)
	if len(c.Supersedes) > 0 {
		put(7, cborBytes, uint64(len(c.Supersedes)*stampSize))
		for _, s := range c.Supersedes {
			b = s.Append(b)
		}
	}
	if len(c.Value) > 0 {
		put(8, cborBytes, uint64(len(c.Value)))
		b = append(b, c.Value...)
	}
	c.Raw = b
	return c
}

// appendHead begins an item of a major type with its number or length, in the shortest form.
func appendHead(b []byte, major byte, n uint64) []byte {
	switch major <<= 5; {
	case n < 24:
		return append(b, major|byte(n))
	case n < 1<<8:
		return append(b, major|24, byte(n))
	case n < 1<<16:
		return binary.BigEndian.AppendUint16(append(b, major|25), uint16(n))
	case n < 1<<32:
		return binary.BigEndian.AppendUint32(append(b, major|26), uint32(n))
	}
	return binary.BigEndian.AppendUint64(append(b, major|27), n)
}

// decodeCell reads a cell. It keeps raw.
func decodeCell(raw []byte) (c Cell, err error) {
	if len(raw) > maxCell {
		return Cell{}, fmt.Errorf("cell of %d bytes: %w", len(raw), ErrInvalidPart)
	}
	if r := (plainReader{rest: raw}); r.cell(&c) && len(r.rest) == 0 {
		return c, nil
	}
	return decodeAnyCell(raw)
}

// decodeAnyCell is decodeCell for all that CBOR allows, such as the further keys of a newer version.
func decodeAnyCell(raw []byte) (c Cell, err error) {
	var w wireCell
	if err := Decoder.Unmarshal(raw, &w); err != nil {
		return Cell{}, fmt.Errorf("%w: cell: %w", ErrInvalidPart, err)
	}
	if !w.fill(&c, raw) {
		return Cell{}, fmt.Errorf("%w: cell out of bounds", ErrInvalidPart)
	}
	return c, nil
}

// fill sets c, unless something is out of bounds.
func (w *wireCell) fill(c *Cell, raw []byte) bool {
	switch {
	case len(raw) > maxCell, len(w.Field) > maxField, len(w.Value) > MaxValue,
		len(w.Replica) != len(ReplicaID{}), len(w.Supersedes)%stampSize != 0 || len(w.Supersedes) > 4*maxSupersedes*stampSize,
		w.Seq == 0, max(w.Generation, w.Rank, w.Time, w.Seq) >= MaxCount,
		w.Field == "" && w.Generation == 0:
		return false
	}
	*c = Cell{
		Field: w.Field, Generation: w.Generation, Rank: w.Rank,
		Stamp: Stamp{w.Time, ReplicaID(w.Replica)}, Seq: w.Seq, Value: w.Value, Raw: raw,
	}
	for b := range slices.Chunk(w.Supersedes, stampSize) {
		c.Supersedes = append(c.Supersedes, Stamp{binary.BigEndian.Uint64(b), ReplicaID(b[8:])})
	}
	return true
}

// Encode returns the stored form: an array of its cells.
func (e *Entity) Encode() []byte {
	b := appendHead(make([]byte, 0, 3+e.size()), cborArray, uint64(len(e.Cells)))
	for i := range e.Cells {
		b = append(b, e.Cells[i].Raw...)
	}
	return b
}

// DecodeEntity reads the stored form. It keeps b.
func DecodeEntity(b []byte) (*Entity, error) {
	e := &Entity{}
	if err := e.Decode(b); err != nil {
		return nil, err
	}
	return e, nil
}

// Decode is DecodeEntity into the memory of e, whose cells it overwrites.
func (e *Entity) Decode(b []byte) error {
	if r := (plainReader{rest: b}); r.Entity(e) {
		return nil
	}
	e.Cells = e.Cells[:0]
	var raws []cbor.RawMessage
	if err := Decoder.Unmarshal(b, &raws); err != nil {
		return fmt.Errorf("decode entity: %w", err)
	}
	for _, raw := range raws {
		c, err := decodeCell(raw)
		if err != nil {
			return fmt.Errorf("decode entity: %w", err)
		}
		e.Cells = append(e.Cells, c)
	}
	return nil
}

// plainReader reads cells as this version writes them, without reflection or a copy. It gives up at
// anything else, so the library alone says what is an error.
type plainReader struct {
	rest   []byte
	gaveUp bool
}

// take returns the next n bytes, which cannot grow into those behind them.
func (r *plainReader) take(n uint64) (b []byte) {
	if n > uint64(len(r.rest)) {
		r.gaveUp = true
		return nil
	}
	b, r.rest = r.rest[:n:n], r.rest[n:]
	return b
}

// head returns the number or length with which an item of a major type begins.
func (r *plainReader) head(major byte) (n uint64) {
	if len(r.rest) == 0 || r.rest[0]>>5 != major || r.rest[0]&31 > 27 {
		r.gaveUp = true
		return 0
	}
	n, r.rest = uint64(r.rest[0]&31), r.rest[1:]
	if n < 24 {
		return n
	}
	digits := r.take(1 << (n - 24))
	if len(digits) == 8 {
		return binary.BigEndian.Uint64(digits)
	}
	n = 0
	for _, d := range digits {
		n = n<<8 | uint64(d)
	}
	return n
}

// cell reads a map with some of the keys of a wireCell, ascending.
func (r *plainReader) cell(c *Cell) bool {
	var w wireCell
	from := r.rest
	for n, last := r.head(cborMap), uint64(0); n > 0 && !r.gaveUp; n-- {
		key := r.head(cborNumber)
		if key <= last {
			return false
		}
		switch last = key; key {
		case 1:
			w.Field = string(r.take(r.head(cborText)))
		case 2:
			w.Generation = r.head(cborNumber)
		case 3:
			w.Rank = r.head(cborNumber)
		case 4:
			w.Time = r.head(cborNumber)
		case 5:
			w.Replica = r.take(r.head(cborBytes))
		case 6:
			w.Seq = r.head(cborNumber)
		case 7:
			w.Supersedes = r.take(r.head(cborBytes))
		case 8:
			w.Value = r.take(r.head(cborBytes))
		default:
			return false
		}
	}
	size := len(from) - len(r.rest)
	return !r.gaveUp && utf8.ValidString(w.Field) && w.fill(c, from[:size:size])
}

// Entity reads an array of cells, and nothing may follow.
func (r *plainReader) Entity(e *Entity) bool {
	n := r.head(cborArray)
	if r.gaveUp || n > min(maxArray, uint64(len(r.rest))) {
		return false
	}
	e.Cells = slices.Grow(e.Cells[:0], int(n))[:n]
	for i := range e.Cells {
		if !r.cell(&e.Cells[i]) {
			return false
		}
	}
	return len(r.rest) == 0
}
