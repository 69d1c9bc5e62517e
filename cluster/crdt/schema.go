package crdt

import (
	"bytes"
	"context"
	"time"
)

// Schema defines the meaning of a store's entities. All functions must be set. The committer calls them, so they may read the
// store, but must not block or call Submit. DryRun also calls MayWrite and Finish.
type Schema struct {
	Kinds Kinds

	// MayWrite returns an error if local writes of a kind are not allowed.
	MayWrite func(kind string) error
	// Members returns every gateway that was admitted, and whether it has departed. Tombstones are kept until the members have
	// acknowledged them.
	Members func(Source) (departed map[GatewayID]bool, err error)
	// OwnWritesLost is called when a merge receives writes of this gateway that are missing from this disk.
	OwnWritesLost func(*Tx) error
	// Finish updates local indexes at the end of each transaction, local or merged. It must not write cells.
	Finish func(*Tx) error
	// Committed receives the keys and entities written by a commit, before Digest changes. A nil value is a deletion.
	Committed func(Overlay, []ChangedEntity)
	// Changed receives the entities changed by a commit, after Digest has changed and before the writers return.
	Changed func([]ChangedEntity)
	// Maintain is called between commits with the context of Run, and may call SubmitNow. An error ends Run.
	Maintain func(ctx context.Context, now time.Time) error
	// NextMaintenance returns the time after which Maintain is called even without a commit.
	NextMaintenance func(now time.Time) time.Duration
}

// Kinds maps the names of kinds to their rules. Entities of other kinds are stored and forwarded under the zero Kind.
type Kinds map[string]Kind

// Of returns the rules for an entity.
func (all Kinds) Of(r Ref) Kind {
	if k := all[r.Kind()]; k.Fits(r) {
		return k
	}
	return Kind{}
}

// Kind holds the replication rules for one kind of entity. None of them affects which of two cells wins.
type Kind struct {
	IDSize      int  // in bytes, 0 for any; an entity with another ID size is treated as of unknown kind
	HoldBack    bool // hide cells stamped far in the future from readers; see hlc.go
	SendLast    bool // its cells come last in a delta
	NotRestored bool // RestorePart skips live entities, which may have been deleted since the backup
	Membership  bool // a change may alter the result of Schema.Members

	// Flags returns the flags of a field. If it is nil, no field has any.
	Flags func(field string) Flags
	// Rejects reports whether a received cell is dropped. It must give the same answer at every replica. It may be nil.
	Rejects func(id []byte, c *Cell) bool
}

// Flags are properties of a field.
type Flags uint32

// Flags known to this package. The caller may define more, starting at FirstFreeFlag.
const (
	ListConflicts Flags = 1 << iota // list a write that loses to a concurrent one; see conflict.go
	Toggle                          // the field is a boolean: the parity of its rank
	Unbounded                       // the field can be written even if its entity has reached the size limit
	FirstFreeFlag
)

// Fits reports whether the ID of an entity has the size that the kind requires.
func (k Kind) Fits(r Ref) bool { return k.IDSize == 0 || k.IDSize == int(r[1+r[0]]) }

// SameValue reports whether two cells of a field have the same meaning.
func (k Kind) SameValue(a, b *Cell) bool {
	if k.has(a.Field, Toggle) {
		return a.Rank%2 == b.Rank%2
	}
	return bytes.Equal(a.Value, b.Value)
}

func (k Kind) has(field string, flag Flags) bool { return k.Flags != nil && k.Flags(field)&flag != 0 }

// revives reports whether a cell of a backup could bring back an entity that was deleted after the backup was made.
func (k Kind) revives(c *Cell) bool { return k.NotRestored && c.Generation%2 == 1 }
