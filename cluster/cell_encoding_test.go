package cluster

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
	number := rapid.OneOf(edges, rapid.Uint64Range(0, maxCount-1))
	rapid.Check(t, func(t *rapid.T) {
		var e entity
		raws := []cbor.RawMessage{}
		for range rapid.IntRange(0, 30).Draw(t, "cells") {
			c := cell{
				field: rapid.StringN(1, -1, maxField).Draw(t, "field"), generation: number.Draw(t, "generation"),
				rank: number.Draw(t, "rank"), seq: max(1, number.Draw(t, "seq")),
				stamp: stamp{number.Draw(t, "time"), newReplicaID(testNode(1), number.Draw(t, "incarnation"))},
			}
			if n := min(edges.Draw(t, "size"), MaxValue); n > 0 {
				c.value = make([]byte, n)
			}
			w := wireCell{c.field, c.generation, c.rank, c.stamp.time, c.stamp.replica[:], c.seq, nil, c.value}
			for range rapid.IntRange(0, maxSupersedes).Draw(t, "supersedes") {
				c.supersedes, w.Supersedes = append(c.supersedes, c.stamp), c.stamp.append(w.Supersedes)
			}
			e.cells, raws = append(e.cells, c.encoded()), append(raws, must(encoder.Marshal(w)))
		}
		if !bytes.Equal(e.encode(), must(encoder.Marshal(raws))) {
			t.Fatal("the library writes other bytes")
		}
		var back entity
		if r := (plainReader{rest: e.encode()}); !r.entity(&back) || !reflect.DeepEqual(back, e) {
			t.Fatal("it is not read back without the library")
		}
	})
}

// FuzzPlainReader: what plainReader accepts, the library reads in the same way.
func FuzzPlainReader(f *testing.F) {
	by := stamp{1 << 56, newReplicaID(testNode(0), 1)}
	f.Add(merged(
		cell{generation: 1 << 56, stamp: by, seq: 1}.encoded(),
		cell{field: "näme", generation: 1 << 56, rank: 300, stamp: by, seq: 24, supersedes: []stamp{by}, value: []byte("x")}.encoded(),
	).encode())
	f.Fuzz(func(t *testing.T, b []byte) {
		var e entity
		if r := (plainReader{rest: b}); !r.entity(&e) {
			return
		}
		var raws []cbor.RawMessage
		if err := decoder.Unmarshal(b, &raws); err != nil || len(raws) != len(e.cells) {
			t.Fatalf("%d cells, for the library %d: %v", len(e.cells), len(raws), err)
		}
		for i, raw := range raws {
			if want, err := decodeAnyCell(raw); err != nil || !reflect.DeepEqual(e.cells[i], want) {
				t.Fatalf("got %+v, want %+v, %v", e.cells[i], want, err)
			}
		}
	})
}
