package crdt

import (
	"context"
	"errors"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/cluster/disk"
)

// Format 2 has no chain, so its evictions would be forgotten.
func TestOtherFormat(t *testing.T) {
	for _, format := range []uint64{2, Format - 1, Format + 1} {
		dir := t.TempDir()
		s, stop := start(t, Config{Dir: dir, Node: testNode(0)})
		check(t, s.flush(Overlay{string(MetaFormat): Number(format)}))
		stop()
		schema := testSchema()
		schema.Reading = func(Snapshot) error { return errors.New("the schema cannot decode this") }
		_, err := Open(Config{Dir: dir, Node: testNode(0), Log: quiet}, schema)
		var other *FormatError
		if !errors.As(err, &other) || other.Found != format || other.Known != Format || other.Dir != dir {
			t.Fatal(format, err)
		}
	}
}

// Merged cells are not limited like local writes, so an entity can have more cells than any received array.
func TestStoredEntityMayHaveManyCells(t *testing.T) {
	var e Entity
	for i := range maxArray + 1 {
		c := Cell{Field: strconv.Itoa(i), Stamp: Stamp{1, NewReplicaID(testNode(0), 1)}, Seq: 1}
		e.Cells = append(e.Cells, c.Encoded())
	}
	if got, err := DecodeEntity(e.Encode()); err != nil || len(got.Cells) != len(e.Cells) {
		t.Errorf("cannot read %d cells again: %v", len(e.Cells), err)
	}
}

// Deleting an entity writes one small cell, but removes the dot of each write to the entity.
func TestDryRunCountsDots(t *testing.T) {
	const writes = 1000 // to each entity
	s := openReplica(t, 0)
	var refs []Ref
	for i := range maxEntries / writes {
		r := settingRef(strconv.Itoa(i))
		refs = append(refs, r)
		check(t, s.Submit(t.Context(), func(tx *Tx) error {
			err := tx.Create(r)
			for seq := range uint64(writes) {
				c := Cell{Field: strconv.FormatUint(seq, 10), Generation: tx.Stored(r).Generation(), Seq: seq + 1}
				c.Stamp = Stamp{1, NewReplicaID(testNode(1), 1)}
				err = errors.Join(err, tx.apply(r, c.Encoded()))
			}
			return err
		}))
	}
	for _, c := range []struct {
		refs []Ref
		want error
	}{{refs, ErrTooLarge}, {refs[1:], nil}} {
		remove := func(tx *Tx) (err error) {
			for _, r := range c.refs {
				err = errors.Join(err, tx.Delete(r))
			}
			return err
		}
		dry := s.View(func(txn Snapshot) error { return s.DryRun(txn, Overlay{}, remove) })
		if write := s.Submit(t.Context(), remove); !errors.Is(dry, c.want) || !errors.Is(write, c.want) {
			t.Errorf("%d entities: dry run %v, write %v, want %v", len(c.refs), dry, write, c.want)
		}
	}
}

// An interrupted delta can bring an edit without the creation of its entity, whose generation came from a clock that is ahead. The
// fields of a local creation must still win over that edit.
func TestCreateAfterAnEditWithoutItsCreation(t *testing.T) {
	s, r := openReplica(t, 0), settingRef("a")
	edit := plainCell("value")
	edit.Generation, edit.Value = WallTime(time.Now().Add(time.Hour))|1, []byte("edit")
	_, err := s.Merge(must(Encoder.Marshal(wirePart{Cells: encodePlaced([]PlacedCell{{r, edit.Encoded()}})})))
	check(t, err)
	if got, _, _ := s.Setting("a"); string(got) != "edit" {
		t.Fatalf("the edit was not merged: %q", got)
	}
	check(t, s.Submit(t.Context(), func(tx *Tx) error { return errors.Join(tx.Create(r), tx.Put(r, "value", []byte("new"))) }))
	if got, _, _ := s.Setting("a"); string(got) != "new" {
		t.Errorf("the value is %q after the creation", got)
	}
}

// Maintenance that is due, but cannot read for lack of file descriptors, is repeated after a pause.
func TestRunOutlastsUncheckedReads(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const lack = 10 * time.Second
		ctx, cancel := context.WithTimeout(t.Context(), lack)
		defer cancel()
		attempts := 0
		schema := testSchema()
		schema.NextMaintenance = func(time.Time) time.Duration { return 0 }
		schema.Maintain = func(context.Context, time.Time) error {
			if attempts++; attempts > 2*int(lack/maintenanceRetry) {
				return errors.New("no pause between the attempts")
			}
			return disk.ErrUnchecked
		}
		s := must(Open(Config{Node: testNode(0), Log: quiet, SmallBuffers: true}, schema))
		defer s.Close()
		check(t, s.Run(ctx))
		if attempts < int(lack/maintenanceRetry) {
			t.Errorf("only %d attempts", attempts)
		}
	})
}
