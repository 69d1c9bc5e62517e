package membership

import (
	"crypto/ed25519"
	"errors"
	"testing"

	"gatemesh/internal/gateway"
	"gatemesh/mesh"
)

// Of two candidates of which only the lower sees the other, at most one creates the cluster.
func TestCandidateYields(t *testing.T) {
	lower := mesh.Newcomer{Key: make(ed25519.PublicKey, ed25519.PublicKeySize)}
	self := gateway.ID{0xff}
	asked := &candidacy{self: self}
	if _, err := asked.answer(t.Context(), lower); !errors.Is(err, mesh.ErrNotMember) {
		t.Errorf("a candidate answered %v, want ErrNotMember", err)
	}
	if asked.win([]gateway.ID{self}) {
		t.Error("a candidate has won, although a lower ID has asked it")
	}

	winner := &candidacy{self: self}
	if !winner.win([]gateway.ID{self}) {
		t.Fatal("the only candidate has not won")
	}
	if _, err := winner.answer(t.Context(), lower); err == nil || errors.Is(err, mesh.ErrNotMember) {
		t.Errorf("the winner answered %v, want an error other than ErrNotMember", err)
	}
}
