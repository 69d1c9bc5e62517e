package crdt

import (
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/fxamacker/cbor/v2"
)

// wireCell is a cell in CBOR. Unknown keys are preserved in Cell.Raw.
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

// Encoded returns the cell with its encoding in Raw.
func (c Cell) Encoded() Cell {
	w := wireCell{c.Field, c.Generation, c.Rank, c.Stamp.Time, c.Stamp.Replica[:], c.Seq, nil, c.Value}
	for _, s := range c.Supersedes {
		w.Supersedes = s.Append(w.Supersedes)
	}
	c.Raw = must(Encoder.Marshal(&w))
	return c
}

// decodeCell decodes a cell. The result retains raw.
func decodeCell(raw []byte) (Cell, error) {
	if len(raw) > maxCell {
		return Cell{}, fmt.Errorf("cell of %d bytes: %w", len(raw), ErrInvalidPart)
	}
	var w wireCell
	if err := Decoder.Unmarshal(raw, &w); err != nil {
		return Cell{}, fmt.Errorf("%w: cell: %w", ErrInvalidPart, err)
	}
	switch {
	case len(w.Field) > maxField, len(w.Value) > MaxValue,
		len(w.Replica) != len(ReplicaID{}), len(w.Supersedes)%stampSize != 0 || len(w.Supersedes) > 4*maxSupersedes*stampSize,
		w.Seq == 0, max(w.Generation, w.Rank, w.Time, w.Seq) >= MaxCount,
		w.Field == "" && w.Generation == 0:
		return Cell{}, fmt.Errorf("%w: cell out of bounds", ErrInvalidPart)
	}
	c := Cell{
		Field: w.Field, Generation: w.Generation, Rank: w.Rank,
		Stamp: Stamp{w.Time, ReplicaID(w.Replica)}, Seq: w.Seq, Value: w.Value, Raw: raw,
	}
	for b := range slices.Chunk(w.Supersedes, stampSize) {
		c.Supersedes = append(c.Supersedes, Stamp{binary.BigEndian.Uint64(b), ReplicaID(b[8:])})
	}
	return c, nil
}

// Encode returns the stored form: an array of its cells.
func (e *Entity) Encode() []byte {
	raws := make([]cbor.RawMessage, len(e.Cells))
	for i := range e.Cells {
		raws[i] = e.Cells[i].Raw
	}
	return must(Encoder.Marshal(raws))
}

// DecodeEntity reads the stored form.
func DecodeEntity(b []byte) (e *Entity, err error) {
	var raws []cbor.RawMessage
	if err := Decoder.Unmarshal(b, &raws); err != nil {
		return nil, fmt.Errorf("decode entity: %w", err)
	}
	e = &Entity{Cells: make([]Cell, len(raws))}
	for i, raw := range raws {
		if e.Cells[i], err = decodeCell(raw); err != nil {
			return nil, fmt.Errorf("decode entity: %w", err)
		}
	}
	return e, nil
}
