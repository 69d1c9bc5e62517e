package crdt

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"time"

	"gatemesh/internal/epoch"
	"gatemesh/internal/gateway"
)

// Cells are not signed, so a thief who reaches a replica can write under any name and falsify any vector. Replicas
// therefore do not judge cells one by one. They exchange cells only with replicas that have entered the same renewals
// (see package epoch), which each part proves with a hash of the renewals' secrets. [Tx.accepts] is the only place that
// decides this. A replica that learns of a renewal awaits a base, and then replaces its cells; see base.go.
//
// The chain and the secrets are not cells, so no write can overwrite or delete them. They travel at the beginning of a
// delta.

// ErrOtherEpoch says that cells come from a replica that has entered other renewals.
var ErrOtherEpoch = errors.New("the data is of another epoch")

// Epochs is what a replica knows about the cluster's epochs. It is zero until the replica has created or joined a
// cluster.
type Epochs struct {
	Chain   epoch.Chain
	secrets []epoch.Secret // of the latest renewals that the replica has entered, sorted
	partial bool           // the replica has begun to replace its cells by a base
}

// wireEpochs is a page of the epochs in a delta, in CBOR; see chain.go.
type wireEpochs struct {
	Chain   []byte         `cbor:"1,keyasint"`           // of the epochs that the receiver may lack
	Secrets []epoch.Secret `cbor:"2,keyasint,omitempty"` // only in the last page, and only if the delta has all cells
	Offset  uint64         `cbor:"4,keyasint,omitempty"` // the bytes of Chain in earlier pages
	More    bool           `cbor:"5,keyasint,omitempty"` // a further page follows
}

// Partial reports whether the replica has begun to replace its cells by a base, and has not finished. That outlasts a
// crash.
func (e Epochs) Partial() bool { return e.partial }

// SecretOf returns the secret of a renewal, if that is among the latest that the replica has entered.
func (e Epochs) SecretOf(renewal *epoch.Epoch) (epoch.Secret, bool) {
	for _, s := range e.secrets {
		if s.Commitment() == renewal.Renewal {
			return s, true
		}
	}
	return epoch.Secret{}, false
}

// Entered returns the latest renewals that the replica has entered.
func (e Epochs) Entered() (entered []*epoch.Epoch) {
	var commitments []epoch.Hash
	for _, s := range e.secrets {
		commitments = append(commitments, s.Commitment())
	}
	for _, r := range e.Chain.All() {
		if slices.Contains(commitments, r.Renewal) {
			entered = append(entered, r)
		}
	}
	return entered
}

// Awaited returns the renewals in force that the replica has not entered yet.
func (e Epochs) Awaited() []*epoch.Epoch {
	return slices.DeleteFunc(e.Chain.Renewals(), func(r *epoch.Epoch) bool { _, ok := e.SecretOf(r); return ok })
}

// notFollowed returns the elements of renewals from which no element of others descends.
func (e Epochs) notFollowed(renewals, others []*epoch.Epoch) []*epoch.Epoch {
	return slices.DeleteFunc(slices.Clone(renewals), func(r *epoch.Epoch) bool {
		return slices.ContainsFunc(others, func(o *epoch.Epoch) bool { return e.Chain.Follows(o, r) })
	})
}

// with returns e with further secrets. It keeps only the secrets of the latest renewals.
func (e Epochs) with(secrets []epoch.Secret) Epochs {
	both := Epochs{Chain: e.Chain, secrets: slices.Concat(e.secrets, secrets)}
	next := Epochs{Chain: e.Chain}
	all := both.Entered()
	for i, r := range all {
		if len(e.notFollowed(all[i:i+1], all[i+1:])) > 0 { // descendants come later in a chain
			s, _ := both.SecretOf(r)
			next.secrets = append(next.secrets, s)
		}
	}
	slices.SortFunc(next.secrets, func(a, b epoch.Secret) int { return bytes.Compare(a[:], b[:]) })
	return next
}

// epochSummary is a summary of Epochs. It is stored beside them, so that an exchange of cells need not decode the
// chain.
type epochSummary struct {
	Proof   []byte        `cbor:"1,keyasint,omitempty"` // in a digest, the hash of the proof
	Chain   []byte        `cbor:"2,keyasint,omitempty"` // hash of the chain; nil if the chain is empty
	Awaited []epoch.ID    `cbor:"3,keyasint,omitempty"`
	Locator epoch.Locator `cbor:"4,keyasint,omitempty"`
}

const (
	proofSize  = 16
	maxAwaited = 64
)

func (e Epochs) summary() epochSummary {
	h := sha256.New()
	for _, s := range e.secrets {
		value := s.Derive("proof")
		h.Write(value[:])
	}
	for _, id := range epoch.IDs(e.Chain.Renewals()) {
		h.Write(id[:])
	}
	chain := e.Chain.Hash()
	awaited := epoch.IDs(e.Awaited())
	st := epochSummary{
		Proof:   h.Sum(nil)[:proofSize],
		Chain:   chain[:proofSize],
		Awaited: awaited[:min(len(awaited), maxAwaited)],
		Locator: e.Chain.ShortLocator(),
	}
	if e.partial {
		st.Proof = nil
	}
	return st
}

func readSummary(r Reader) (st epochSummary, err error) {
	b, err := r.Get(MetaEpochSummary)
	if err != nil || b == nil {
		return st, err
	}
	return st, Decoder.Unmarshal(b, &st)
}

// ReadRenewalState returns a secret value that changes whenever the replica learns of a renewal or enters one.
func ReadRenewalState(r Reader) (string, error) {
	st, err := readSummary(r)
	return string(st.Proof), err
}

// public returns the summary for a digest, which may reach a gateway that has just been evicted.
func (st epochSummary) public() epochSummary {
	if st.Proof != nil {
		sum := sha256.Sum256(st.Proof)
		st.Proof = sum[:proofSize]
	}
	return st
}

// matches reports whether a proof is the replica's own. A replica whose cells are partial has no proof, and one without
// a chain needs none.
func (st epochSummary) matches(proof []byte) bool {
	return bytes.Equal(st.Proof, proof) && (st.Chain == nil || st.Proof != nil)
}

// Includes reports whether this replica has all writes of the replica with the given digest, and is in the same epochs.
// The result is false if the digest is malformed or does not tell, as during a full sync, and if the store cannot be
// read.
func (s *Store) Includes(digest []byte) (includes bool) {
	theirs, epochs, err := decodeDigest(digest)
	if err != nil || theirs.isEmpty() {
		return false
	}
	err = s.View(func(txn Snapshot) error {
		ours, err := readSummary(txn)
		if err != nil || !ours.public().matches(epochs.Proof) || !bytes.Equal(ours.Chain, epochs.Chain) {
			return err
		}
		return s.runs.view(txn, func(table runTable) { includes = theirs.isCoveredBy(table, nil) })
	})
	return includes && err == nil
}

// accepts returns ErrOtherEpoch unless this replica takes the cells of a part with the given proof. Every received cell
// passes here, whether it comes in a delta, a repair or a backup. The only exception is a base, which must prove the
// secrets themselves.
func (t *Tx) accepts(proof []byte) error {
	st, err := readSummary(t)
	if err == nil && !st.matches(proof) {
		return ErrOtherEpoch
	}
	return err
}

// setEpochs stores the epochs, and tells the schema.
func (t *Tx) setEpochs(was, e Epochs) error {
	if err := t.storeEpochs(was, e); err != nil {
		return err
	}
	t.SetKey(MetaEpochSummary, must(Encoder.Marshal(e.summary())))
	return t.schema.EpochsChanged(t, was, e)
}

// Begin adds an epoch that this gateway has issued. If the epoch is a renewal, the replica enters it with the given
// secret, and the replica's cells become the base. The errors are those of [epoch.Chain.Append].
func (t *Tx) Begin(next *epoch.Epoch, secret epoch.Secret) error {
	was, err := ReadEpochs(t)
	if err != nil {
		return err
	}
	e := was
	if e.Chain, err = was.Chain.Append(next); err != nil {
		return err
	}
	if next.Renews() {
		e = e.with([]epoch.Secret{secret})
	}
	return t.setEpochs(was, e)
}

// Learn adds the acceptable epochs of an encoded chain to a replica that has a chain. The bytes may come from anybody
// who has proven the given ID. Learn blocks like Merge if there is a new epoch. An error wraps ErrInvalidPart if the
// chain is at fault.
func (s *Store) Learn(from gateway.ID, chain []byte) error {
	if err := s.enter(); err != nil {
		return err
	}
	defer s.leave()
	_, _, err := s.learn(from, &wireEpochs{Chain: chain})
	return err
}

// learn merges the chain of another replica, and returns the result and whether that is new. The sender is zero for a
// delta, which only members send. A replica without a chain takes the secrets as well, because it has no cells that a
// thief could have written.
func (s *Store) learn(from gateway.ID, theirs *wireEpochs) (e Epochs, learned bool, err error) {
	var ignored []epoch.Ignored
	var before, after epoch.Chain // of the last merge
	merge := func(r Reader) (was Epochs, changed bool, err error) {
		if was, err = ReadEpochs(r); err != nil || (was.Chain.IsZero() && len(theirs.Secrets) == 0) {
			return was, false, err
		}
		if after.IsZero() || was.Chain.Checksum() != before.Checksum() {
			before = was.Chain
			if after, ignored, err = before.Merge(theirs.Chain); err != nil {
				after = epoch.Chain{}
				return was, false, fmt.Errorf("%w: %w", ErrInvalidPart, err)
			}
		}
		e = was
		e.Chain = after
		if was.Chain.IsZero() {
			e = e.with(theirs.Secrets)
		}
		return was, len(e.Chain.All()) > len(was.Chain.All()), nil
	}
	err = s.read(func(txn Snapshot) (err error) { // verify outside the committer first
		if _, learned, err = merge(txn); err != nil || len(ignored) == 0 {
			return err
		}
		return s.noteIgnored(txn, from, ignored)
	})
	if err != nil || !learned {
		return e, false, err
	}
	if err := s.storeAhead(after.Without(before)); err != nil {
		return e, false, err
	}
	err = s.receive(func(t *Tx) error {
		was, changed, err := merge(t)
		if err != nil || !changed {
			return err
		}
		return t.setEpochs(was, e)
	})
	s.NotifyChanged()
	return e, true, err
}

// receive runs a transaction with data of another gateway, and waits for it.
func (s *Store) receive(run func(*Tx) error) error {
	r := newRequest(run)
	r.local = false
	r.received = true
	return s.enqueue(context.Background(), r)
}

// ignoredEpochs are the epochs that one sender has last presented in vain.
type ignoredEpochs struct {
	all      []epoch.Ignored
	at       time.Time
	departed bool // the sender is no longer a member
}

// ignoredFor is how long an ignored epoch is reported after another gateway has last presented it.
const ignoredFor = time.Hour

// noteIgnored records ignored epochs, if their sender was ever a member. A split needs such a gateway on the other
// side, whereas anybody with an old signing key can make an epoch.
func (s *Store) noteIgnored(txn Snapshot, from gateway.ID, all []epoch.Ignored) error {
	members, err := s.schema.Members(txn)
	if departed, known := members[from]; err == nil && (known || from.IsZero()) {
		s.ignored.Store(from, ignoredEpochs{all, time.Now(), departed})
	}
	return err
}

// Ignored returns the valid epochs that other gateways have lately presented, and that this replica has refused. Those
// of members come before those of former members, so that a thief cannot hide a split.
func (s *Store) Ignored() (all []epoch.Ignored, err error) {
	var ofFormer []epoch.Ignored
	for _, v := range s.ignored.Range {
		switch last := v.(ignoredEpochs); {
		case time.Since(last.at) > ignoredFor:
		case last.departed:
			ofFormer = append(ofFormer, last.all...)
		default:
			all = append(all, last.all...)
		}
	}
	for _, some := range [][]epoch.Ignored{all, ofFormer} {
		slices.SortFunc(some, func(a, b epoch.Ignored) int { return bytes.Compare(a.ID[:], b.ID[:]) })
	}
	all = slices.CompactFunc(append(all, ofFormer...), func(a, b epoch.Ignored) bool { return a.ID == b.ID })
	err = s.View(func(txn Snapshot) error {
		e, err := ReadEpochs(txn)
		all = slices.DeleteFunc(all, func(x epoch.Ignored) bool { return e.Chain.Find(x.ID) != nil })
		return err
	})
	return all, err
}

// offer decides what a delta holds for a replica with the given summary: the first part, if one is needed, and whether
// cells follow. If the first part has secrets and the receiver has a chain, the delta is a base, and must have all
// cells.
func offer(txn Snapshot, ours, theirs epochSummary) (first *wireEpochs, cells bool, err error) {
	sameEpoch := ours.public().matches(theirs.Proof)
	if ours.Chain == nil || (sameEpoch && bytes.Equal(ours.Chain, theirs.Chain)) {
		return nil, sameEpoch, nil
	}
	e, err := ReadEpochs(txn)
	if err != nil {
		return nil, false, err
	}
	awaited := slices.ContainsFunc(e.Entered(), func(r *epoch.Epoch) bool {
		return slices.Contains(theirs.Awaited, r.ID)
	})
	switch {
	case theirs.Chain == nil && e.partial:
		return nil, false, fmt.Errorf("%w: this gateway is entering a new epoch", ErrOtherEpoch)
	case theirs.Chain == nil, awaited && !e.partial:
		return &wireEpochs{Chain: e.Chain.Missing(theirs.Locator), Secrets: e.secrets}, true, nil
	case bytes.Equal(ours.Chain, theirs.Chain):
		return nil, false, nil
	}
	return &wireEpochs{Chain: e.Chain.Missing(theirs.Locator)}, sameEpoch, nil
}
