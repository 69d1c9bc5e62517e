package crdt

import (
	"bytes"
	"errors"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"gatemesh/internal/testenv/seeded"
)

// plainCell returns a valid cell, not yet encoded.
func plainCell(field string) Cell {
	return Cell{Field: field, Generation: 1 << 56, Stamp: Stamp{1 << 56, NewReplicaID(testNode(1), 1)}, Seq: 1}
}

func TestCellRoundTrip(t *testing.T) {
	seeded.Check(t, func(t *rapid.T) {
		cells := someCells(t)
		for i, c := range cells {
			c.Suspended = rapid.Bool().Draw(t, "suspended")
			if len(c.Value) == 0 {
				c.Value = nil
			}
			for _, o := range cells[:rapid.IntRange(0, i).Draw(t, "superseded")] {
				c.Supersedes = append(c.Supersedes, o.Stamp)
			}
			cells[i] = c.Encoded()
		}
		list := (&Entity{cells}).Encode()
		got, err := DecodeEntity(list)
		clear(list) // the result must not retain the list
		if err != nil || !reflect.DeepEqual(got.Cells, cells) {
			t.Fatalf("DecodeEntity(Encode()) = %+v, %v, want %+v", got, err, cells)
		}
	})
}

// A cell of a newer version keeps its unknown flags and items.
func TestUnknownItemsStay(t *testing.T) {
	known := plainCell("name")
	known.Generation = 1
	known.Value = []byte("x")
	raw := append(known.Encoded().Raw, "future"...)
	raw[stampSize+3] |= 1 << 5 // an unknown flag; seq, generation and rank take one byte each
	c, err := decodeCell(raw)
	check(t, err)
	e, err := DecodeEntity(merged(c).Encode())
	check(t, err)
	known.Raw = raw
	if !reflect.DeepEqual(e.Cells, []Cell{known}) {
		t.Errorf("after storing and reading, the cells are %+v, want only %+v", e.Cells, known)
	}
}

// Decoding refuses a cell with any item beyond its limit, and a cell or a list that is cut short.
func TestCellBounds(t *testing.T) {
	for name, invalidate := range map[string]func(*Cell){
		"no seq":                      func(c *Cell) { c.Seq = 0 },
		"seq":                         func(c *Cell) { c.Seq = MaxCount },
		"time":                        func(c *Cell) { c.Stamp.Time = MaxCount },
		"generation":                  func(c *Cell) { c.Generation = MaxCount },
		"rank":                        func(c *Cell) { c.Rank = MaxCount },
		"field":                       func(c *Cell) { c.Field = strings.Repeat("f", maxField+1) },
		"value":                       func(c *Cell) { c.Value = make([]byte, MaxValue+1) },
		"supersedes":                  func(c *Cell) { c.Supersedes = make([]Stamp, 4*maxSupersedes+1) },
		"creation without generation": func(c *Cell) { c.Field, c.Generation = "", 0 },
	} {
		t.Run(name, func(t *testing.T) {
			c := plainCell("name")
			invalidate(&c)
			if _, err := decodeCell(c.Encoded().Raw); !errors.Is(err, ErrInvalidPart) {
				t.Errorf("decodeCell() = %v, want ErrInvalidPart", err)
			}
		})
	}

	c := plainCell("name")
	c.Value = []byte("value")
	c.Supersedes = []Stamp{c.Stamp}
	raw := c.Encoded().Raw
	list := appendCell(nil, nil, raw)
	for n := range raw {
		if _, err := decodeCell(raw[:n]); !errors.Is(err, ErrInvalidPart) {
			t.Errorf("decodeCell(the first %d bytes) = %v, want ErrInvalidPart", n, err)
		}
		if _, err := DecodeEntity(list[:n+1]); !errors.Is(err, ErrInvalidPart) {
			t.Errorf("DecodeEntity(the first %d bytes) = %v, want ErrInvalidPart", n+1, err)
		}
	}
	if _, err := DecodeEntity(appendCell(nil, raw, raw)); !errors.Is(err, ErrInvalidPart) {
		t.Errorf("DecodeEntity(a list whose first cell has a shared prefix) = %v, want ErrInvalidPart", err)
	}
}

// The limits of a part count the cells after their shared prefixes were expanded, and over all entities.
func TestPartBounds(t *testing.T) {
	for _, tc := range []struct {
		name             string
		cells, valueSize int
		want             error
	}{
		{"most cells", maxPartCells, 0, nil},
		{"too many cells", maxPartCells + 1, 0, ErrInvalidPart},
		{"most bytes", MaxPart/MaxValue - 1, MaxValue, nil},
		{"too many bytes", MaxPart / MaxValue, MaxValue, ErrInvalidPart},
	} {
		t.Run(tc.name, func(t *testing.T) {
			c := plainCell("name")
			c.Value = make([]byte, tc.valueSize)
			cells := slices.Repeat([]PlacedCell{{settingRef("a"), c.Encoded()}}, tc.cells)
			cells[0].Ref = settingRef("b")
			b := must(Encoder.Marshal(wirePart{Cells: encodePlaced(cells)}))
			if len(b) > MaxPart {
				t.Fatalf("the encoded part has %d bytes, want at most %d", len(b), MaxPart)
			}
			if _, err := DecodePart(b); !errors.Is(err, tc.want) {
				t.Errorf("DecodePart(%d cells of %d bytes) = %v, want %v", tc.cells, tc.valueSize, err, tc.want)
			}
		})
	}
}

// An entity whose stored form fits a commit may still be too large to be read again. It must not be stored.
func TestMergedEntityStaysReadable(t *testing.T) {
	s := openReplica(t, 0)
	r := settingRef("large")
	for i := 0; !s.IsUnmerged(r) && i < 2*maxMergedEntity/minCell; {
		var cells []PlacedCell
		for ; len(cells) < maxPartCells; i++ {
			cells = append(cells, PlacedCell{r, plainCell(strconv.Itoa(1e6 + i)).Encoded()})
		}
		_, err := s.Merge(must(Encoder.Marshal(wirePart{Cells: encodePlaced(cells)})))
		check(t, err)
	}
	if !s.IsUnmerged(r) {
		t.Error("IsUnmerged() = false after Merge() of ever more cells, want true")
	}
	checkIndexes(t, s)
}

// The cells of one write share their stamp, on the disk and in a delta, and they share one key in the index of dots.
func TestWriteIsStoredOnce(t *testing.T) {
	s := openReplica(t, 0)
	r := settingRef("a")
	put := func(fields ...string) {
		t.Helper()
		check(t, s.Submit(t.Context(), func(tx *Tx) error {
			err := tx.Create(r)
			for _, f := range fields {
				err = errors.Join(err, tx.Put(r, f, []byte(f)))
			}
			return err
		}))
		checkIndexes(t, s)
	}
	put("a", "b", "c")
	replica := s.Replica()
	if n := strings.Count(contents(t, s, AtEntity)[string(EntityKey(r))], string(replica[:])); n != 1 {
		t.Errorf("the stored entity names its writer %d times, want once", n)
	}
	if n := bytes.Count(parts(t, s, nil)[0], replica[:]); n > 2 { // the vector may name the writer too
		t.Errorf("the delta names the writer %d times, want at most twice", n)
	}
	for _, step := range []struct {
		fields []string
		dots   int
	}{
		{nil, 1},
		{[]string{"a", "c"}, 2},
		{[]string{"a"}, 3},
		{[]string{"c"}, 3},           // replaces the last cell of the second write
		{[]string{"a", "b", "c"}, 2}, // only the creation is left of the earlier writes
	} {
		put(step.fields...)
		if n := len(contents(t, s, AtDot)); n != step.dots {
			t.Errorf("%d dots after writing %v, want %d", n, step.fields, step.dots)
		}
	}
}

// A forged cell that claims to be part of a genuine write is not taken for this gateway's own, and the genuine cells still are.
func TestReceivedMarkIsForOneCell(t *testing.T) {
	s := openReplica(t, 0)
	r := settingRef("a")
	check(t, s.SetSettings(t.Context(), map[string][]byte{"a": nil}))
	own := func(want ...string) {
		t.Helper()
		var got []string
		for _, c := range must(s.writtenAs(s.Replica(), 10)) {
			got = append(got, c.Cell.Field)
		}
		if !slices.Equal(got, want) {
			t.Errorf("own fields are %q, want %q", got, want)
		}
	}
	check(t, s.Submit(t.Context(), func(tx *Tx) error {
		forged := *must(tx.Entity(r)).Get("value")
		forged.Field = "forged"
		return tx.applyReceived(r, forged.Encoded())
	}))
	own("value")
	check(t, s.Submit(t.Context(), func(tx *Tx) error { return tx.Put(r, "forged", nil) }))
	own("value", "forged")
	if marks := contents(t, s, AtReceived); len(marks) > 0 {
		t.Errorf("the marks of received cells are %q, want none", marks)
	}
}

// FuzzCells decodes random lists: the result is within the limit, and every cell survives both encodings.
func FuzzCells(f *testing.F) {
	const limit = 4 << 10
	edit := plainCell("name")
	edit.Rank = 3
	edit.Value = []byte("value")
	edit.Suspended = true
	edit.Supersedes = []Stamp{edit.Stamp}
	f.Add(merged(plainCell("").Encoded(), plainCell("key").Encoded(), edit.Encoded()).Encode())
	f.Fuzz(func(t *testing.T, list []byte) {
		cells, err := decodeCells(list, limit)
		if err != nil {
			if !errors.Is(err, ErrInvalidPart) {
				t.Fatalf("decodeCells() = %v, want nil or ErrInvalidPart", err)
			}
			return
		}
		e := &Entity{cells}
		if e.Size() > limit {
			t.Fatalf("decodeCells() returns %d bytes, want at most %d", e.Size(), limit)
		}
		if back, err := DecodeEntity(e.Encode()); err != nil || !reflect.DeepEqual(back, e) {
			t.Fatalf("DecodeEntity(Encode()) = %+v, %v, want %+v", back, err, e)
		}
		for _, c := range cells {
			c = c.Encoded()
			if back, err := decodeCell(c.Raw); err != nil || !reflect.DeepEqual(back, c) {
				t.Fatalf("decodeCell(Encoded()) = %+v, %v, want %+v", back, err, c)
			}
		}
	})
}
