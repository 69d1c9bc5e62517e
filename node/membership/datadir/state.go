package datadir

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"
)

// State is a gateway's persistent membership state. The zero value means that nothing is pending. The values behind its pointers
// must not be modified; a [Transition] replaces them.
type State struct {
	Reset    *Reset    `json:"reset,omitempty"`
	Eviction *Eviction `json:"eviction,omitempty"`
	// Restored is when the gateway was restored from a backup, in RFC 3339. It is cleared when a member of the cluster has
	// admitted the gateway again.
	Restored string `json:"restored,omitempty"`
	Join     *Join  `json:"join,omitempty"`
	// Adopted names the directory with the gateway's data from before an adoption, or is "" if the gateway was not adopted. The
	// flags of an adopted gateway may refer to its old cluster.
	Adopted string `json:"adopted,omitempty"`
	Merge   Merge  `json:"merge,omitzero"`
	// Standby makes the gateway join its cluster as a standby. It is ignored once the gateway has an entry in the store.
	Standby  bool     `json:"standby,omitempty"`
	Reverted Reverted `json:"reverted,omitzero"`
}

// Target says how to join a cluster: with a join token, or with the cluster key.
type Target struct {
	Key     string `json:"key,omitempty"`
	Address string `json:"address,omitempty"` // HOST[:PORT] of a member, used with Key; "": search the LAN
	Token   string `json:"token,omitempty"`
}

// Join is a join that was begun and not finished.
type Join struct {
	Target
	// Cluster is the hex ID of the cluster whose data is in the store; "" if none or unknown.
	Cluster string `json:"cluster,omitempty"`
	// Revert names the directory with the data to restore if the join is refused; "" if the join cannot be reverted.
	Revert string `json:"revert,omitempty"`
}

// Eviction records that the gateway was permanently excluded from its cluster.
type Eviction struct {
	At time.Time `json:"at"`           // zero: not known
	By []string  `json:"by,omitempty"` // names of the members that reported it; at most 64
	// Removed is set if the gateway was removed as dead, not evicted as compromised.
	Removed bool `json:"removed,omitempty"`
}

// Reset describes a reset to perform at the next start. Afterwards the gateway joins Target, or is in no cluster if Target is
// zero.
type Reset struct {
	Saved string `json:"saved"`          // subdirectory of the data directory for the old data
	Seed  string `json:"seed,omitempty"` // of the next identity key, from [NewSeed]
	Target
	// Revert restores the data in Saved instead; Seed and Target are ignored.
	Revert bool `json:"revert,omitempty"`

	Standby  bool     `json:"standby,omitempty"` // copied to the next State if Target is set
	Reverted Reverted `json:"reverted,omitzero"` // copied to the next State if Revert is set
}

// Reverted records why a gateway returned to its old cluster after trying to join another.
type Reverted struct {
	At     time.Time `json:"at"`
	Reason string    `json:"reason"`
}

// Merge is the last attempt to merge this cluster into an older one with the same key.
type Merge struct {
	Cluster string    `json:"cluster"` // ID of the older cluster, in hex
	At      time.Time `json:"at"`
}

// Phase identifies the pending item of a [State] that takes precedence.
type Phase string

// Phases of a gateway, in order of precedence.
const (
	Resetting Phase = "resetting" // the next start performs a reset
	Evicted   Phase = "evicted"   // the gateway refuses to start
	Restored  Phase = "restored"  // restored from a backup; contacts the members listed in the backup
	Joining   Phase = "joining"   // the gateway resumes its join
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

// BeginJoin records the target of a join, so that a restart resumes the join. A revertible join stays revertible.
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

// Evict records that the gateway was evicted or removed from its cluster.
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

// BeginReset records a reset, which [Dir.FinishReset] performs at the next start.
func BeginReset(r Reset) Transition {
	return func(s *State) error {
		if s.Reset != nil {
			return ErrResetPending
		}
		s.Reset = &r
		return nil
	}
}

// CancelReset cancels a reset that FinishReset has not begun.
func CancelReset(s *State) error {
	s.Reset = nil
	return nil
}

// BeginRestore records that the store is being restored from a backup.
func BeginRestore(at time.Time) Transition {
	return func(s *State) error {
		s.Restored = at.UTC().Format(time.RFC3339)
		return nil
	}
}

// FinishRestore records that a member of the restored cluster has admitted the gateway.
func FinishRestore(s *State) error {
	s.Restored = ""
	return nil
}

// RecordMerge records an attempt to merge into an older cluster.
func RecordMerge(m Merge) Transition {
	return func(s *State) error {
		m.At = m.At.Round(0).UTC()
		s.Merge = m
		return nil
	}
}

// afterReset returns the state of the new gateway after the pending reset.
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

// check rejects directory names that would escape the data directory.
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
