package placement

import (
	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
)

// contact returns what the table knows of a device that must outlast a restart of all gateways. t.mu is held.
func (t *Table) contact(k model.Key) (c model.Contact) {
	for r := range t.rowsOf(k) {
		c.Received = c.Received.Max(r.received)
	}
	switch r := t.latest(k); {
	case r == nil || !r.endpoint.IsValid(): // no handshake has been completed
	case r.released:
		c.Ended = true
	default:
		s := r.session()
		c.Route = model.LastRoute{Endpoint: s.Endpoint, Local: s.Local, Entry: s.Entry(), Handshake: s.Handshake}
	}
	return c
}

// noteContact marks a device for TakeContacts if its contact differs from the given earlier one. t.mu is held.
func (t *Table) noteContact(k model.Key, was model.Contact) {
	if is := t.contact(k); is != was {
		t.unsaved[k] = struct{}{}
		t.urgent = t.urgent || is.Received != was.Received || is.Ended != was.Ended ||
			!is.Route.Handshake.Equal(was.Route.Handshake)
	}
}

// TakeContacts returns the contacts that have changed since the last call, to be stored with
// [cluster.Store.SaveContacts]. If devices have only roamed, it calls saveRoaming, and keeps the changes for a later
// call unless that returns true. saveRoaming must not call the table.
func (t *Table) TakeContacts(saveRoaming func() bool) map[model.Key]model.Contact {
	t.mu.Lock()
	defer t.mu.Unlock()
	if len(t.unsaved) == 0 || (!t.urgent && !saveRoaming()) {
		return nil
	}
	out := make(map[model.Key]model.Contact, len(t.unsaved))
	for k := range t.unsaved {
		out[k] = t.contact(k)
	}
	t.urgent = false
	t.unsaved = map[model.Key]struct{}{} // clear would not free the memory after a reconnect burst
	return out
}

// KeepUnsaved makes the next TakeContacts return these devices again. Call it if storing their contacts failed.
func (t *Table) KeepUnsaved(contacts map[model.Key]model.Contact) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for k := range contacts {
		t.unsaved[k] = struct{}{}
		t.urgent = true
	}
}

// Move holds the current serving gateway of a device that may have moved.
type Move struct {
	Device  model.Key
	Gateway gateway.ID // zero: nobody
}

// WatchMoves returns a channel that receives a value when TakeMoves has results. The first results cover all devices.
// Later results cover the devices whose serving gateway has changed, whether because a gateway wrote a row or because a
// row expired. Only one watcher is supported.
func (t *Table) WatchMoves() <-chan struct{} {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.moved = make(chan struct{}, 1)
	for r := range t.devices.All() {
		t.noteMove(r.device)
	}
	return t.moved
}

// noteMove queues a device for TakeMoves. t.mu is held.
func (t *Table) noteMove(k model.Key) {
	if t.moved == nil {
		return
	}
	t.moves = append(t.moves, k)
	if len(t.moves) == 1 {
		loop.Wake(t.moved)
	}
}

// TakeMoves returns the moves since the last call, each with the current serving gateway. A device may appear several
// times.
func (t *Table) TakeMoves() []Move {
	t.mu.Lock()
	defer t.mu.Unlock()
	moves := make([]Move, len(t.moves))
	for i, k := range t.moves {
		moves[i].Device = k
		if r := t.serving(k); r != nil {
			moves[i].Gateway = r.writer.node
		}
	}
	t.moves = nil
	return moves
}
