package mesh

import (
	"context"
	"errors"
	"fmt"
	"time"
)

// serveJoin verifies the credential of a newcomer.
func (m *Mesh) serveJoin(ctx context.Context, s *unauthenticatedConn, w *wire) error {
	body, err := w.readFirst(kindProof)
	if err != nil {
		return err
	}
	theirs, err := parseJoinHello(body)
	if err != nil {
		return err
	}
	if _, ok := commonVersion(theirs.ProtoMin, theirs.ProtoMax); !ok {
		w.refuse(refusedVersion, versionMismatch(theirs.ProtoMin, theirs.ProtoMax))
		return nil
	}
	if m.cfg.Secrets == nil {
		w.refuse(refusedNobody, "")
		return nil
	}
	c, err := Credential{Kind: theirs.Kind, ID: theirs.ID}.withDefaults()
	if err != nil {
		return err
	}
	secrets, err := m.cfg.Secrets(c.Kind, c.ID)
	if err != nil {
		m.limitedLog.Warn("join refused", "from", s.from, "name", theirs.Name, "kind", c.Kind, "err", err)
		w.refuseFor(err)
		return nil
	}
	c, ok, err := c.verify(w, secrets, theirs.Proof, w.key, m.self.public())
	if err != nil {
		return err
	}
	if !ok {
		m.limitedLog.Warn("join refused: another cluster key", "from", s.from, "name", theirs.Name, "kind", c.Kind)
		w.refuse(refusedProof, "")
		return nil
	}
	proof, err := c.prove(w, memberSide, w.key, m.self.public())
	if err != nil {
		return err
	}
	if err := w.write(joinFrameTimeout, encode(kindProof, joinProof{proof})); err != nil {
		return fmt.Errorf("send proof: %w", err)
	}
	s.authenticated()
	n := Newcomer{
		Key: w.key, Name: theirs.Name, Version: theirs.Version, Addr: s.from, Kind: c.Kind, ID: c.ID, Format: theirs.Format,
	}
	if theirs.Time != 0 {
		n.Time = time.UnixMilli(theirs.Time).UTC()
	}
	return m.acceptNewcomer(ctx, w, n)
}

// acceptNewcomer admits a newcomer that has proven its credential, and sends it the state.
func (m *Mesh) acceptNewcomer(ctx context.Context, w *wire, n Newcomer) error {
	data, err := []byte(nil), ErrNotMember
	if m.cfg.Accept != nil {
		ctx, cancel := context.WithTimeout(ctx, acceptTimeout)
		data, err = m.cfg.Accept(ctx, n)
		cancel()
	}
	if err == nil && len(data) > maxAccept {
		err = errors.New("answer is too long")
	}
	switch {
	case errors.Is(err, ErrNotMember):
		w.refuse(refusedNobody, "")
		return nil
	case err != nil:
		w.refuseFor(err)
		return fmt.Errorf("admit %s: %w", IDOf(n.Key), err)
	}
	if err := w.write(joinFrameTimeout, encode(kindAccept, acceptBody{data})); err != nil {
		return fmt.Errorf("send answer: %w", err)
	}
	if s := m.cfg.States[joinState]; s != nil {
		for data, err := range s.Delta(nil) {
			if err != nil {
				w.refuse(refusedFailed, "cannot read the replicated state")
				return fmt.Errorf("read state: %w", err)
			}
			if err := w.write(joinFrameTimeout, encode(kindPart, part{joinState, data})); err != nil {
				return fmt.Errorf("send state: %w", err)
			}
		}
	}
	if err := w.write(joinFrameTimeout, encode(kindEnd, end{Name: joinState})); err != nil {
		return fmt.Errorf("send state: %w", err)
	}
	if _, _, err := w.read(helloLimit, joinFrameTimeout); err != nil { // expects kindDone, but accepts any frame
		return fmt.Errorf("read confirmation: %w", err)
	}
	return nil
}
