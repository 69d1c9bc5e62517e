package mesh

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"net/netip"
	"slices"
	"time"

	"gatemesh/internal/gateway"
)

// Two processes have the same key if a data directory or a virtual machine was copied. A member keeps the process to
// which it has a settled link. Otherwise it keeps the one that started earlier, so that members which met different
// processes first agree.
//
//	hello of another process ─┬─ started earlier, and the link is new ─► replaces the link
//	than the linked process   └─ call the linked one ─┬─ silent ───────► replaces the link: a restart
//	                                                  └─ answers ──────► refused as a copy
//
// A refused copy stays out, or it would take the original's place at the original's next restart. It keeps dialing,
// with hello.Copy set. So the members can report it, and it learns when the original is gone.
//
// A machine that was cloned with its memory has the original's boot number. It differs once it has taken another
// address, which counts as a later start, see changeAddr.

// Kinds of messages.
const (
	kindWhichProcess = "mesh/process" // a call; the answer is the receiver's hello.gossip
	// the payload is the hello.gossip of a refused copy that has the receiver's boot number
	kindCloned = "mesh/cloned"
)

// copyExpiry is how long a copy is listed after its last hello. A copy dials every member at least once in rejoinMax.
const copyExpiry = 20 * time.Second

const (
	linkSettled  = 30 * time.Second // the age of a link by which a running process has dialed every member
	originalWait = time.Minute      // how long the original may be absent before OriginalGone; longer than a restart
)

// maxClones bounds Mesh.clones.
const maxClones = 64

var errCopy = errors.New("another process has this gateway's key")

// Copy is a second process with a member's key, which this gateway refuses.
type Copy struct {
	ID       gateway.ID
	Addr     netip.AddrPort
	Original netip.AddrPort // of the process that is linked; zero if none is
}

// Copies returns the copies that this gateway has refused in the last 20 seconds, ordered by ID and address.
func (m *Mesh) Copies() (all []Copy) {
	m.mu.Lock()
	refusals := slices.Clone(m.refusals)
	m.mu.Unlock()
	for _, r := range refusals {
		c := Copy{r.ID, r.Addr, m.linkTo(r.ID).processAddr()}
		// equal if the copy was restarted and is linked now
		if r.isCopy && time.Since(r.At) < copyExpiry && c.Original != c.Addr {
			all = append(all, c)
		}
	}
	slices.SortFunc(all, func(a, b Copy) int { return cmp.Or(a.ID.Compare(b.ID), a.Addr.Compare(b.Addr)) })
	return all
}

// processAddr returns the address by which people can find the sender of a hello: the host that the connection leads
// to, and the port that it advertises. A copy may advertise the original's host.
func processAddr(w *wire, theirs hello) netip.AddrPort {
	if w.route() != routeDirect {
		return theirs.Addr
	}
	return netip.AddrPortFrom(addrOf(w.raw.RemoteAddr()).Addr(), theirs.Addr.Port())
}

// processAddr returns the address of the peer's process, or zero if l is nil.
func (l *link) processAddr() netip.AddrPort {
	if l == nil {
		return netip.AddrPort{}
	}
	return processAddr(l.control, l.hello)
}

// outranks reports whether h comes from another process than the peer of l, and that peer is to be kept if it still
// runs.
func (l *link) outranks(h hello) bool {
	later := cmp.Or(cmp.Compare(h.Started, l.hello.Started), cmp.Compare(h.gossip(), l.hello.gossip())) > 0
	return h.gossip() != l.hello.gossip() && (later || time.Since(l.began) >= linkSettled)
}

// checkCopy returns refusedCopy if a member's hello comes from a copy, and otherwise 0. It may wait for the linked
// process.
func (m *Mesh) checkCopy(w *wire, theirs hello) reason {
	id := gateway.IDOf(w.key)
	l := m.linkTo(id)
	if !theirs.Copy && (l == nil || !l.outranks(theirs) || !m.stillRuns(l, theirs)) {
		return 0
	}
	at := processAddr(w, theirs)
	m.limitedLog.Warn("refused a copy of a gateway",
		"gateway", theirs.Name, "id", id, "copy", at, "original", l.processAddr())
	m.addRefusal(Refusal{Addr: at, ID: id, Reason: refusedCopy.String(), ByUs: true, At: time.Now(), isCopy: true})
	if theirs.Copy && l != nil && l.hello.Boot == theirs.Boot {
		// repeated at the copy's next hello
		_ = m.Send(id, kindCloned, binary.BigEndian.AppendUint64(nil, theirs.gossip()))
	}
	return refusedCopy
}

// stillRuns reports whether the peer of l answers as the process that began l, although a later hello has arrived. A
// wrong "no" is corrected when that process dials again.
func (m *Mesh) stillRuns(l *link, later hello) bool {
	wait := suspectAfter(l.rtt)
	if later.Boot == l.hello.Boot { // probably a change of address, which must be over before the peer is declared down
		wait = HeartbeatInterval/2 + 2*l.rtt
	}
	ctx, cancel := context.WithTimeout(context.Background(), wait)
	defer cancel()
	answer, err := m.Call(ctx, l.id, kindWhichProcess, nil)
	return err == nil && bytes.Equal(answer, binary.BigEndian.AppendUint64(nil, l.hello.gossip()))
}

func (m *Mesh) onWhichProcess(context.Context, gateway.ID, []byte) ([]byte, error) {
	_, boot := m.currentAddr()
	return binary.BigEndian.AppendUint64(nil, boot), nil
}

// onCloned reports Restored once for each clone of this process, because the clone has used this process's keys and
// counters.
func (m *Mesh) onCloned(_ context.Context, _ gateway.ID, payload []byte) ([]byte, error) {
	if len(payload) != 8 {
		return nil, ErrMalformed
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if clone := binary.BigEndian.Uint64(payload); !slices.Contains(m.clones, clone) && len(m.clones) < maxClones {
		m.clones = append(m.clones, clone)
		m.queueOwnEvent(Event{Kind: Restored})
	}
	return nil, nil
}

// IsCopy reports whether a member has refused this process as a copy, see [Copied]. It does not block.
func (m *Mesh) IsCopy() bool { return m.isCopy.Load() }

// becomeCopy ends all links for good, after a member has refused this process as a copy of the process at the given
// address. The address is zero if the member is linked to no such process.
func (m *Mesh) becomeCopy(original netip.AddrPort) {
	m.mu.Lock()
	now := time.Now()
	switch {
	case !m.isCopy.Swap(true):
		m.aloneSince = now
		m.queueOwnEvent(Event{Kind: Copied, Original: original})
	// while no member answers, the original may well be running
	case original.IsValid(), now.Sub(m.refusedAt) > copyExpiry:
		m.aloneSince = now
	case now.Sub(m.aloneSince) > originalWait:
		m.aloneSince = now
		m.queueOwnEvent(Event{Kind: OriginalGone})
	}
	m.refusedAt = now
	m.mu.Unlock()
	for _, l := range m.links() {
		l.close(errCopy)
	}
}
