package crdt

import (
	"bytes"
	"reflect"
	"testing"

	"github.com/fxamacker/cbor/v2"
	"pgregory.net/rapid"
)

// TestEncodingIsTheLibrarys: cells and entities have the bytes that the CBOR library gives them.
func TestEncodingIsTheLibrarys(t *testing.T) {
	edges := rapid.SampledFrom([]uint64{0, 23, 24, 255, 256, 1<<16 - 1, 1 << 16, 1<<32 - 1, 1 << 32})
	number := rapid.OneOf(edges, rapid.Uint64Range(0, MaxCount-1))
	rapid.Check(t, func(t *rapid.T) {
		var e Entity
		raws := []cbor.RawMessage{}
		for range rapid.IntRange(0, 30).Draw(t, "cells") {
			c := Cell{
				Field: rapid.StringN(1, -1, maxField).Draw(t, "field"), Generation: number.Draw(t, "generation"),
				Rank: number.Draw(t, "rank"), Seq: max(1, number.Draw(t, "seq")),
				Stamp: Stamp{number.Draw(t, "time"), NewReplicaID(testNode(1), number.Draw(t, "incarnation"))},
			}
			if n := min(edges.Draw(t, "size"), MaxValue); n > 0 {
				c.Value = make([]byte, n)
			}
			w := wireCell{c.Field, c.Generation, c.Rank, c.Stamp.Time, c.Stamp.Replica[:], c.Seq, nil, c.Value}
			for range rapid.IntRange(0, maxSupersedes).Draw(t, "supersedes") {
				c.Supersedes, w.Supersedes = append(c.Supersedes, c.Stamp), c.Stamp.Append(w.Supersedes)
			}
			e.Cells, raws = append(e.Cells, c.Encoded()), append(raws, must(Encoder.Marshal(w)))
		}
		if !bytes.Equal(e.Encode(), must(Encoder.Marshal(raws))) {
			t.Fatal("the library writes other bytes")
		}
		var back Entity
		if r := (plainReader{rest: e.Encode()}); !r.Entity(&back) || !reflect.DeepEqual(back, e) {
			t.Fatal("it is not read back without the library")
		}
	})
}

// FuzzPlainReader: what plainReader accepts, the library reads in the same way.
func FuzzPlainReader(f *testing.F) {
	by := Stamp{1 << 56, NewReplicaID(testNode(0), 1)}
	f.Add(merged(
		Cell{Generation: 1 << 56, Stamp: by, Seq: 1}.Encoded(),
		Cell{Field: "näme", Generation: 1 << 56, Rank: 300, Stamp: by, Seq: 24, Supersedes: []Stamp{by}, Value: []byte("x")}.Encoded(),
	).Encode())
	f.Fuzz(func(t *testing.T, b []byte) {
		var e Entity
		if r := (plainReader{rest: b}); !r.Entity(&e) {
			return
		}
		var raws []cbor.RawMessage
		if err := Decoder.Unmarshal(b, &raws); err != nil || len(raws) != len(e.Cells) {
			t.Fatalf("%d cells, for the library %d: %v", len(e.Cells), len(raws), err)
		}
		for i, raw := range raws {
			if want, err := decodeAnyCell(raw); err != nil || !reflect.DeepEqual(e.Cells[i], want) {
				t.Fatalf("got %+v, want %+v, %v", e.Cells[i], want, err)
			}
		}
	})
}
