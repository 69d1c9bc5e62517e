package placement

import (
	"gatemesh/cluster"
	"gatemesh/node/loop"
)

// Move holds the current owner of a device whose owner may have changed.
type Move struct {
	Device cluster.Key
	Owner  cluster.GatewayID // zero: nobody
}

// WatchMoves returns a channel that receives a value when TakeMoves has results. The first results cover all devices; later ones
// cover devices whose owner changed through any gateway's row or through expiry. Only one watcher is supported.
func (t *Table) WatchMoves() <-chan struct{} {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.moved = make(chan struct{}, 1)
	for k := range t.devices {
		t.noteMove(k)
	}
	return t.moved
}

// noteMove queues a device for TakeMoves. t.mu is held.
func (t *Table) noteMove(k cluster.Key) {
	if t.moved == nil {
		return
	}
	if t.moves = append(t.moves, k); len(t.moves) == 1 {
		loop.Wake(t.moved)
	}
}

// TakeMoves returns the owner changes since the last call, each with the current owner. A device may appear several times.
func (t *Table) TakeMoves() []Move {
	t.mu.Lock()
	defer t.mu.Unlock()
	moves := make([]Move, len(t.moves))
	for i, k := range t.moves {
		moves[i].Device = k
		if r := t.owner(k); r != nil {
			moves[i].Owner = r.Owner
		}
	}
	t.moves = nil
	return moves
}
