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

// Open refuses every other format, before the schema reads anything. Format 2, for example, has no chain of epochs, so
// its evictions would be forgotten.
func TestOtherFormat(t *testing.T) {
	for _, format := range []uint64{2, Format - 1, Format + 1} {
		dir := t.TempDir()
		s, stop := start(t, Config{Dir: dir, Node: testNode(0)})
		check(t, s.flush(Overlay{string(MetaFormat): Number(format)}))
		stop()
		schema := testSchema()
		schema.Reading = func(Snapshot) error { return errors.New("the schema cannot decode this") }
		_, err := Open(Config{Dir: dir, Node: testNode(0), Log: quiet}, schema)
		want := FormatError{Dir: dir, Found: format, Known: Format}
		if got, ok := errors.AsType[*FormatError](err); !ok || *got != want {
			t.Fatalf("Open(a store of format %d) = %#v, want %#v", format, err, want)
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
		name string
		refs []Ref
		want error
	}{
		{"too many dots", refs, ErrTooLarge},
		{"one entity less", refs[1:], nil},
	} {
		remove := func(tx *Tx) (err error) {
			for _, r := range c.refs {
				err = errors.Join(err, tx.Delete(r))
			}
			return err
		}
		dry := s.View(func(txn Snapshot) error { return s.DryRun(txn, Overlay{}, remove) })
		if !errors.Is(dry, c.want) {
			t.Errorf("%s: DryRun() = %v, want %v", c.name, dry, c.want)
		}
		if err := s.Submit(t.Context(), remove); !errors.Is(err, c.want) {
			t.Errorf("%s: Submit() = %v, want %v", c.name, err, c.want)
		}
	}
}

// An interrupted delta can bring an edit without the creation of its entity, whose generation came from a clock that is ahead. The
// fields of a local creation must still win over that edit.
func TestCreateAfterAnEditWithoutItsCreation(t *testing.T) {
	s := openReplica(t, 0)
	r := settingRef("a")
	edit := plainCell("value")
	edit.Generation = WallTime(time.Now().Add(time.Hour)) | 1
	edit.Value = []byte("edit")
	_, err := s.Merge(must(Encoder.Marshal(wirePart{Cells: encodePlaced([]PlacedCell{{r, edit.Encoded()}})})))
	check(t, err)
	if got, _, _ := s.Setting("a"); string(got) != "edit" {
		t.Fatalf("after the merge the value is %q, want %q", got, "edit")
	}
	check(t, s.Submit(t.Context(), func(tx *Tx) error { return errors.Join(tx.Create(r), tx.Put(r, "value", []byte("new"))) }))
	if got, _, _ := s.Setting("a"); string(got) != "new" {
		t.Errorf("after the creation the value is %q, want %q", got, "new")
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
			attempts++
			if attempts > 2*int(lack/maintenanceRetry) {
				return errors.New("no pause between the attempts")
			}
			return disk.ErrUnchecked
		}
		s := must(Open(Config{Node: testNode(0), Log: quiet, SmallBuffers: true}, schema))
		defer s.Close()
		check(t, s.Run(ctx))
		if want := int(lack / maintenanceRetry); attempts < want {
			t.Errorf("maintenance was tried %d times in %v, want at least %d", attempts, lack, want)
		}
	})
}
