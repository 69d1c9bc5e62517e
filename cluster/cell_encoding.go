package cluster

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

// encoded returns the cell with its encoding in raw: what encoder makes of a wireCell, without reflection.
func (c cell) encoded() cell {
	const others = 96 // bytes of keys, numbers and the replica, at most
	b := append(make([]byte, 0, others+len(c.field)+len(c.supersedes)*stampSize+len(c.value)), cborMap<<5)
	put := func(key, major byte, n uint64) {
		b[0]++
		b = appendHead(append(b, key), major, n)
	}
	put(1, cborText, uint64(len(c.field)))
	b = append(b, c.field...)
	if c.generation > 0 {
		put(2, cborNumber, c.generation)
	}
	if c.rank > 0 {
		put(3, cborNumber, c.rank)
	}
	put(4, cborNumber, c.stamp.time)
	put(5, cborBytes, uint64(len(c.stamp.replica)))
	b = append(b, c.stamp.replica[:]...)
	put(6, cborNumber, c.seq)
	if len(c.supersedes) > 0 {
		put(7, cborBytes, uint64(len(c.supersedes)*stampSize))
		for _, s := range c.supersedes {
			b = s.append(b)
		}
	}
	if len(c.value) > 0 {
		put(8, cborBytes, uint64(len(c.value)))
		b = append(b, c.value...)
	}
	c.raw = b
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
func decodeCell(raw []byte) (c cell, err error) {
	if len(raw) > maxCell {
		return cell{}, fmt.Errorf("cell of %d bytes: %w", len(raw), ErrInvalidPart)
	}
	if r := (plainReader{rest: raw}); r.cell(&c) && len(r.rest) == 0 {
		return c, nil
	}
	return decodeAnyCell(raw)
}

// decodeAnyCell is decodeCell for all that CBOR allows, such as the further keys of a newer version.
func decodeAnyCell(raw []byte) (c cell, err error) {
	var w wireCell
	if err := decoder.Unmarshal(raw, &w); err != nil {
		return cell{}, fmt.Errorf("%w: cell: %w", ErrInvalidPart, err)
	}
	if !w.fill(&c, raw) {
		return cell{}, fmt.Errorf("%w: cell out of bounds", ErrInvalidPart)
	}
	return c, nil
}

// fill sets c, unless something is out of bounds.
func (w *wireCell) fill(c *cell, raw []byte) bool {
	switch {
	case len(raw) > maxCell, len(w.Field) > maxField, len(w.Value) > MaxValue,
		len(w.Replica) != len(replicaID{}), len(w.Supersedes)%stampSize != 0 || len(w.Supersedes) > 4*maxSupersedes*stampSize,
		w.Seq == 0, max(w.Generation, w.Rank, w.Time, w.Seq) >= maxCount,
		w.Field == "" && w.Generation == 0:
		return false
	}
	*c = cell{
		field: w.Field, generation: w.Generation, rank: w.Rank,
		stamp: stamp{w.Time, replicaID(w.Replica)}, seq: w.Seq, value: w.Value, raw: raw,
	}
	for b := range slices.Chunk(w.Supersedes, stampSize) {
		c.supersedes = append(c.supersedes, stamp{binary.BigEndian.Uint64(b), replicaID(b[8:])})
	}
	return true
}

// encode returns the stored form: an array of its cells.
func (e *entity) encode() []byte {
	b := appendHead(make([]byte, 0, 3+e.size()), cborArray, uint64(len(e.cells)))
	for i := range e.cells {
		b = append(b, e.cells[i].raw...)
	}
	return b
}

// decodeEntity reads the stored form. It keeps b.
func decodeEntity(b []byte) (*entity, error) {
	e := &entity{}
	if err := e.decode(b); err != nil {
		return nil, err
	}
	return e, nil
}

// decode is decodeEntity into the memory of e, whose cells it overwrites.
func (e *entity) decode(b []byte) error {
	if r := (plainReader{rest: b}); r.entity(e) {
		return nil
	}
	e.cells = e.cells[:0]
	var raws []cbor.RawMessage
	if err := decoder.Unmarshal(b, &raws); err != nil {
		return fmt.Errorf("decode entity: %w", err)
	}
	for _, raw := range raws {
		c, err := decodeCell(raw)
		if err != nil {
			return fmt.Errorf("decode entity: %w", err)
		}
		e.cells = append(e.cells, c)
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
func (r *plainReader) cell(c *cell) bool {
	var w wireCell
	from := r.rest
	for n, last := r.head(cborMap), uint64(0); n > 0 && !r.gaveUp; n-- {
		key := r.head(cborNumber)
		if key <= last {
			return false
		}
		switch last = key; key {
		case 1:
			w.Field = fieldString(r.take(r.head(cborText)))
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

// entity reads an array of cells, and nothing may follow.
func (r *plainReader) entity(e *entity) bool {
	n := r.head(cborArray)
	if r.gaveUp || n > min(maxArray, uint64(len(r.rest))) {
		return false
	}
	e.cells = slices.Grow(e.cells[:0], int(n))[:n]
	for i := range e.cells {
		if !r.cell(&e.cells[i]) {
			return false
		}
	}
	return len(r.rest) == 0
}

// fieldString is string(b) without an allocation for the fields that most entities have.
func fieldString(b []byte) string {
	for _, f := range [...]string{fieldCreated, fieldIPv4, fieldIPv6, fieldName, fieldFile, fieldRecord, fieldValue} {
		if string(b) == f {
			return f
		}
	}
	return string(b)
}
