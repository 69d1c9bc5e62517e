package datadir

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"
)

// State is what a gateway remembers of its membership across restarts. The zero value: nothing is pending. What its
// pointers lead to is not to be changed; a [Transition] replaces it.
type State struct {
	Reset    *Reset    `json:"reset,omitempty"`
	Eviction *Eviction `json:"eviction,omitempty"`
	// Restored is when the gateway was made from a backup, in RFC 3339; "" once a member of its cluster has admitted it
	// again.
	Restored string `json:"restored,omitempty"`
	Join     *Join  `json:"join,omitempty"`
	// Adopted names the directory with what the gateway was before another cluster adopted it: its flags may be of that
	// time. "": it was not adopted.
	Adopted string `json:"adopted,omitempty"`
	Merge   Merge  `json:"merge,omitzero"`
	// Standby has the gateway enter its cluster as a standby. Once it has an entry there, that counts.
	Standby  bool     `json:"standby,omitempty"`
	Reverted Reverted `json:"reverted,omitzero"`
}

// Target says how to join a cluster: with a join token, or with the cluster key.
type Target struct {
	Key     string `json:"key,omitempty"`
	Address string `json:"address,omitempty"` // HOST[:PORT] of a member, beside Key; "": one that is found on the LAN
	Token   string `json:"token,omitempty"`
}

// Join is a join that was begun and not finished.
type Join struct {
	Target
	// Cluster is the ID of the cluster that the data in the store is of, in hex; "": none, or it is not known.
	Cluster string `json:"cluster,omitempty"`
	// Revert names the directory with what the gateway becomes again if it is refused; "": it stays what it is.
	Revert string `json:"revert,omitempty"`
}

// Eviction says that the gateway was removed from its cluster for good.
type Eviction struct {
	At time.Time `json:"at"`           // zero: not known
	By []string  `json:"by,omitempty"` // names of members that said so; at most 64 are kept
	// Removed says that it was taken for dead, not for hostile.
	Removed bool `json:"removed,omitempty"`
}

// Reset says what the gateway becomes at its next start: one that joins Target, or is in no cluster if that is zero.
type Reset struct {
	Saved string `json:"saved"`          // directory, in the data directory, for what it was
	Seed  string `json:"seed,omitempty"` // of its next key, from [NewSeed]
	Target
	// Revert has it become again what Saved holds; Seed and Target do not count.
	Revert bool `json:"revert,omitempty"`

	Standby  bool     `json:"standby,omitempty"` // for the next State, beside Target
	Reverted Reverted `json:"reverted,omitzero"` // likewise, beside Revert
}

// Reverted says why a gateway has returned to its cluster after it had left for another one.
type Reverted struct {
	At     time.Time `json:"at"`
	Reason string    `json:"reason"`
}

// Merge is the last attempt to merge this cluster into an older one with the same key.
type Merge struct {
	Cluster string    `json:"cluster"` // ID of the older one, in hex
	At      time.Time `json:"at"`
}

// Phase says what of a [State] rules.
type Phase string

// Phases of a gateway. If several apply, the first rules.
const (
	Resetting Phase = "resetting" // it becomes another gateway at its next start
	Evicted   Phase = "evicted"   // it does not start
	Restored  Phase = "restored"  // made from a backup; it contacts the members of then
	Joining   Phase = "joining"   // it goes on with the join
	Stable    Phase = "stable"    // nothing is pending
)

// Phase returns the phase that a gateway is in.
func (s State) Phase() Phase {
	switch {
	case s.Reset != nil:
		return Resetting
	case s.Eviction != nil:
		return Evicted
	case s.Restored != "":
		return Restored
	case s.Join != nil:
		return Joining
	}
	return Stable
}

// A Transition changes a State, or returns why it must not. [Dir.Apply] makes the change durable.
type Transition func(*State) error

// BeginJoin notes what is joined, so that a restart goes on with it. A join that can be reverted stays so.
func BeginJoin(j Join) Transition {
	return func(s *State) error {
		if s.Join != nil && j.Revert == "" {
			j.Revert = s.Join.Revert
		}
		s.Join = &j
		return nil
	}
}

// FinishJoin forgets the join: the gateway is a member.
func FinishJoin(s *State) error {
	s.Join = nil
	return nil
}

// Evict notes that the gateway was removed from its cluster.
func Evict(e Eviction) Transition {
	return func(s *State) error {
		e.By = slices.Clone(e.By[:min(len(e.By), maxEvictedBy)])
		s.Eviction = &e
		return nil
	}
}

// ForgetEviction lets an evicted gateway start and ask the members again.
func ForgetEviction(s *State) error {
	s.Eviction = nil
	return nil
}

// maxEvictedBy bounds the names in an [Eviction].
const maxEvictedBy = 64

// ErrResetPending is returned for a second reset before the first is done.
var ErrResetPending = errors.New("another reset is pending")

// BeginReset notes what the gateway becomes at its next start, by [Dir.FinishReset].
func BeginReset(r Reset) Transition {
	return func(s *State) error {
		if s.Reset != nil {
			return ErrResetPending
		}
		s.Reset = &r
		return nil
	}
}

// CancelReset takes back a reset of which nothing is done yet.
func CancelReset(s *State) error {
	s.Reset = nil
	return nil
}

// BeginRestore notes that the store is filled from a backup.
func BeginRestore(at time.Time) Transition {
	return func(s *State) error {
		s.Restored = at.UTC().Format(time.RFC3339)
		return nil
	}
}

// FinishRestore says that a member of the restored cluster has admitted the gateway.
func FinishRestore(s *State) error {
	s.Restored = ""
	return nil
}

// RecordMerge notes an attempt to merge into an older cluster.
func RecordMerge(m Merge) Transition {
	return func(s *State) error {
		m.At = m.At.Round(0).UTC()
		s.Merge = m
		return nil
	}
}

// afterReset returns the state of the gateway that replaces this one.
func (s State) afterReset() State {
	next := State{Merge: s.Merge}
	if r := s.Reset; r.Target != (Target{}) {
		next.Join, next.Adopted, next.Standby = &Join{Target: r.Target, Revert: r.Saved}, r.Saved, r.Standby
	}
	return next
}

// beforeReset returns the state that a reset saves with the gateway's data.
func (s State) beforeReset() State {
	saved := State{Eviction: s.Eviction, Restored: s.Restored, Adopted: s.Adopted}
	if j := s.Join; j != nil && j.Target != (Target{}) {
		saved.Join = &Join{Target: j.Target, Cluster: j.Cluster}
	}
	return saved
}

// check refuses names that lead out of the data directory.
func (s State) check() error {
	if r := s.Reset; r != nil && !isName(r.Saved) {
		return fmt.Errorf("%q is not the name of a directory", r.Saved)
	}
	if j := s.Join; j != nil && j.Revert != "" && !isName(j.Revert) {
		return fmt.Errorf("%q is not the name of a directory", j.Revert)
	}
	return nil
}

func isName(s string) bool {
	return s != "" && s != "." && s != ".." && !strings.ContainsAny(s, `/\`) && len(s) <= 255
}
