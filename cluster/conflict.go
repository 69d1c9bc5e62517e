package cluster

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"slices"
	"strings"

	"github.com/dgraph-io/badger/v4"
	"github.com/fxamacker/cbor/v2"
)

// A conflict is a write that was overwritten by another whose writer had not seen it. The replica on which the two
// meet lists it in the same transaction, as an entity named by a hash of the lost cell. So it is one conflict however
// many replicas detect it, and all list the same. The entity's generation is 1 while it is listed, and 2 for good
// once it was resolved or dropped, so a replica that receives the lost cell later does not list it again.
//
// A replica keeps its own cell until another supersedes it there. Either that one's writer had seen the cell, or the
// replica lists the conflict. So no conflict is missed as long as one replica that had the cell survives.

const (
	fieldLost = "lost"
	// maxConflicts limits how many are listed; the oldest are dropped.
	maxConflicts = 1000
	// maxLost is the size up to which a lost cell is stored in its conflict; of a larger one the value is left out.
	maxLost = MaxValue - 1024
)

// wireLostWrite is the value of fieldLost in CBOR.
type wireLostWrite struct {
	_       struct{} `cbor:",toarray"`
	Kind    string
	ID      []byte
	Cell    cbor.RawMessage
	Omitted bool // the cell's value was too large
}

// isListed reports whether a lost write of a field is listed. Fields that administrators set are, those that gateways
// report about themselves are not.
func isListed(r ref, field string) bool {
	switch r.kind() {
	case kindDevice:
		return r.isDevice() && (field == fieldName || field == fieldPSK || field == fieldNetworks || isDetail(field) ||
			isOff(field) && field != fieldOwnerOff)
	case kindSetting, KindNetwork:
		return field == fieldValue
	case KindRule, KindExpectation:
		return field == fieldExpect || field == DetailNote
	case kindUser:
		return field == fieldPassword || field == fieldRole || field == fieldTOTP || field == fieldDisabled
	case kindGateway:
		return len(r.id()) == len(Node{}) && slices.Contains([]string{"name", "public", "capacity", fieldSite, fieldProbe, fieldNoNAT}, field)
	}
	return false
}

// noteLosses collects the writes that c overwrote, or that overwrote c, without their writers having seen each other.
// e is the entity after merging c.
func (t *tx) noteLosses(r ref, e *entity, c cell, taken bool, gone []cell) {
	for i := range gone {
		if isListed(r, gone[i].field) && !c.saw(&gone[i]) {
			t.losses = append(t.losses, placedCell{r, gone[i]})
		}
	}
	t.noteRollback(r, e, c, taken, gone)
	if taken || !isListed(r, c.field) {
		return
	}
	by := e.get(c.field)
	if c.generation < e.generation() {
		by = e.get("")
	}
	if by != nil && !bytes.Equal(by.raw, c.raw) && !by.saw(&c) {
		t.losses = append(t.losses, placedCell{r, c})
	}
}

// listConflicts lists the collected losses whose value differs from the current one.
func (t *tx) listConflicts() error {
	losses := t.losses
	t.losses = nil
	for _, l := range losses {
		e, err := t.entity(l.ref)
		if err != nil {
			return err
		}
		if s := e.get(l.cell.field); s != nil && sameValue(s, &l.cell) {
			continue
		}
		if err := t.listConflict(l); err != nil {
			return err
		}
	}
	return nil
}

// sameValue reports whether two cells of a field have the same meaning.
func sameValue(a, b *cell) bool {
	if strings.HasPrefix(a.field, fieldOff) {
		return a.rank%2 == b.rank%2
	}
	return bytes.Equal(a.value, b.value)
}

func conflictRef(r ref, c *cell) ref {
	h := sha256.New()
	h.Write([]byte(r))
	h.Write(c.raw)
	return refOf(kindConflict, h.Sum(nil)[:16])
}

// listConflict lists a lost write unless it was listed before.
func (t *tx) listConflict(l placedCell) error {
	at := conflictRef(l.ref, &l.cell)
	e, err := t.entity(at)
	if err != nil || len(e.cells) > 0 {
		return err
	}
	w := wireLostWrite{Kind: l.ref.kind(), ID: l.ref.id(), Cell: l.cell.raw}
	if len(l.cell.raw) > maxLost {
		bare := l.cell
		bare.value = nil
		bare = bare.encoded()
		w.Cell, w.Omitted = bare.raw, true
	}
	value, err := encoder.Marshal(w)
	if err != nil {
		return fmt.Errorf("encode conflict: %w", err)
	}
	if err := t.write(at, cell{generation: 1}); err != nil {
		return err
	}
	return t.put(at, fieldLost, value)
}

// lostWrite is a stored conflict.
type lostWrite struct {
	placedCell
	omitted bool
}

// decodeConflict reads a conflict; ok is false if it is malformed or no longer listed.
func decodeConflict(e *entity) (l lostWrite, ok bool) {
	var w wireLostWrite
	if !e.alive() || decoder.Unmarshal(e.value(fieldLost), &w) != nil {
		return l, false
	}
	if len(w.Kind) == 0 || len(w.Kind) > maxKind || len(w.ID) == 0 || len(w.ID) > maxID {
		return l, false
	}
	c, err := decodeCell(w.Cell)
	l = lostWrite{placedCell{refOf(w.Kind, w.ID), c}, w.Omitted}
	return l, err == nil
}

// countConflicts updates the number of listed conflicts.
func (t *tx) countConflicts(r ref) error {
	if r.kind() != kindConflict || t.shownBefore[r].alive() == t.entities[r].alive() {
		return nil
	}
	n, err := readNumber(t, metaConflicts)
	if err != nil {
		return err
	}
	if t.entities[r].alive() {
		n++
	} else {
		n--
	}
	t.setNumber(metaConflicts, n)
	return nil
}

// trimConflicts drops the oldest conflicts beyond maxConflicts.
func (s *Store) trimConflicts() error {
	if s.conflicts <= maxConflicts {
		return nil
	}
	var old []placedCell
	err := s.read(func(txn *badger.Txn) error {
		return eachOf(txn, kindConflict, func(id []byte, e *entity) error {
			if e.alive() {
				l, _ := decodeConflict(e)
				old = append(old, placedCell{refOf(kindConflict, id), l.cell})
			}
			return nil
		})
	})
	if err != nil || len(old) <= maxConflicts {
		return err
	}
	slices.SortFunc(old, func(a, b placedCell) int {
		return bytes.Compare(append(a.cell.stamp.append(nil), a.ref...), append(b.cell.stamp.append(nil), b.ref...))
	})
	old = old[:len(old)-maxConflicts]
	s.log.Warn("conflict list is full; dropping the oldest", "listed", maxConflicts, "gone", len(old))
	for some := range slices.Chunk(old, 512) {
		err := s.updateNow(func(t *tx) error {
			for _, r := range some {
				if err := t.write(r.ref, cell{generation: 2}); err != nil {
					return err
				}
			}
			return nil
		})
		if err != nil {
			return err
		}
	}
	return nil
}
