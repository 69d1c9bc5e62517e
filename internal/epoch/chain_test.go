package epoch

import (
	"bytes"
	"crypto/ed25519"
	"errors"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"gatemesh/internal/gateway"
	"gatemesh/internal/testenv/seeded"
)

func identity(i int) ed25519.PrivateKey { return Secret{0: 1, 1: byte(i)}.SigningKey() }

func node(i int) gateway.ID { return gateway.IDOf(identity(i).Public().(ed25519.PublicKey)) }

// Signing keys that no gateway holds.
var (
	offline = identity(100)
	spare   = identity(101)
	thiefs  = identity(102)
)

const (
	members = 6  // gateways 0 to 5 form the cluster
	puppet  = 50 // a further identity that a thief has made
)

// next returns the epoch that gateway i would issue. It signs with the given keys.
func next(c Chain, i int, t Proposal, keys ...ed25519.PrivateKey) *Epoch {
	t.Issuer = KeyOf(identity(i))
	t = c.Draft(t, secretAfter(c, i))
	var signatures []Signature
	for _, k := range keys {
		signatures = append(signatures, t.Sign(k))
	}
	return Issue(t, Metadata{}, identity(i), signatures...)
}

func secretAfter(c Chain, i int) Secret { return Secret(c.Hash()).Derive(string(rune(i))) }

// renewal returns the proposal with which gateway i evicts others, and lists the rest.
func renewal(c Chain, i int, evicts ...int) Proposal {
	t := Proposal{Renewal: secretAfter(c, i).Commitment(), WireGuard: Key(secretAfter(c, i).Derive("wireguard"))}
	for n := range members {
		if slices.Contains(evicts, n) {
			t.Evicts = append(t.Evicts, node(n))
		} else if c.Eviction(node(n)) == nil {
			t.Members = append(t.Members, node(n))
		}
	}
	return t
}

// evict returns the chain after gateway i has evicted gateway n.
func evict(c Chain, i, n int, keys ...ed25519.PrivateKey) Chain {
	return must(c.Append(next(c, i, renewal(c, i, n), keys...)))
}

// first returns the chain of a new cluster, and its signing key.
func first() (Chain, ed25519.PrivateKey) {
	var c Chain
	return must(c.Append(next(c, 0, renewal(c, 0)))), secretAfter(c, 0).SigningKey()
}

// takeOffline returns the chain after gateway i has made the given keys the offline keys. The signer authorizes that.
func takeOffline(c Chain, i int, signer ed25519.PrivateKey, keys ...ed25519.PrivateKey) Chain {
	t := Proposal{Offline: true}
	for _, k := range keys {
		t.Signers = append(t.Signers, KeyOf(k))
	}
	return must(c.Append(next(c, i, t, signer)))
}

// union returns a with those epochs of b that a accepts.
func union(a, b Chain) Chain {
	c, _, err := a.Merge(b.Encode())
	return must(c, err)
}

// However gateways issue epochs and exchange chains, a chain only grows, and takes no epoch of an issuer that it knows to be evicted
// unless a later one vouches for it. As long as no issuer is evicted, merging is a union.
func TestLaws(t *testing.T) {
	seeded.Check(t, func(t *rapid.T) {
		start, _ := first()
		chains := slices.Repeat([]Chain{start}, members)
		issuers := rapid.IntRange(0, 2)
		victims := rapid.IntRange(rapid.SampledFrom([]int{0, 3}).Draw(t, "lowest victim"), members-1)
		issuerEvicted := false
		for range rapid.IntRange(1, 10).Draw(t, "steps") {
			i := issuers.Draw(t, "at")
			j := issuers.Draw(t, "from")
			n := victims.Draw(t, "victim")
			was := chains[i]
			if i != j {
				chains[i] = union(was, chains[j])
			} else if n != i && was.Eviction(node(n)) == nil && was.Eviction(node(i)) == nil {
				chains[i] = evict(was, i, n)
				issuerEvicted = issuerEvicted || n < 3
			}
			for _, e := range was.All() {
				if chains[i].Find(e.ID) == nil {
					t.Fatalf("epoch %s is lost", e.ID)
				}
			}
			for _, id := range chains[i].Heads() {
				if e := chains[i].Find(id); was.Find(id) == nil && was.Eviction(e.IssuerID()) != nil {
					t.Fatalf("epoch %s of an evicted issuer is taken", id)
				}
			}
		}
		a, b, c := chains[0], chains[1], chains[2]
		equal := func(law string, x, y Chain) {
			if !bytes.Equal(x.Encode(), y.Encode()) || x.Hash() != y.Hash() {
				t.Fatalf("chains are not %s: got the epochs %v, want %v", law, IDs(x.All()), IDs(y.All()))
			}
		}
		equal("idempotent", union(a, a), a)
		equal("idempotent after a merge", union(union(a, b), a), union(a, b))
		equal("loaded as stored", must(Load(a.Encode())), a)
		equal("taken whole by a newcomer", union(Chain{}, a), a)
		if !issuerEvicted {
			equal("commutative", union(a, b), union(b, a))
			equal("associative", union(union(a, b), c), union(a, union(b, c)))
		}
	})
}

func TestConcurrentEvictionsBothStand(t *testing.T) {
	start, _ := first()
	both := union(evict(start, 0, 4), evict(start, 1, 5))
	for _, n := range []int{4, 5} {
		if both.Eviction(node(n)) == nil {
			t.Errorf("the merged chain lacks the eviction of gateway %d", n)
		}
	}
	if got := len(both.Renewals()); got != 2 {
		t.Errorf("the merged chain has %d renewals in force, want 2", got)
	}
	if e := both.Disputed(); e != nil {
		t.Errorf("Disputed() = %v, want nil", e)
	}

	// The next epoch joins the branches.
	later := evict(both, 2, 3)
	if got := len(later.Renewals()); got != 1 {
		t.Errorf("after the next epoch, %d renewals are in force, want 1", got)
	}
	if got := len(later.WireGuardKeys()); got != 1 {
		t.Errorf("after the next epoch, %d WireGuard keys are in force, want 1", got)
	}
	if got := len(later.Heads()); got != 1 {
		t.Errorf("after the next epoch, the chain has %d heads, want 1", got)
	}
}

// Two gateways evict each other. Each side ignores the other's epoch, and says so.
func TestMutualEviction(t *testing.T) {
	start, _ := first()
	a, b := evict(start, 0, 1), evict(start, 1, 0)
	for i, pair := range [][2]Chain{{a, b}, {b, a}} {
		own, other := pair[0], pair[1]
		merged, ignored, err := own.Merge(other.Encode())
		if err != nil {
			t.Fatalf("gateway %d: Merge: %v", i, err)
		}
		if merged.Hash() != own.Hash() {
			t.Errorf("gateway %d has taken the epoch that evicts it", i)
		}
		if len(ignored) != 1 || !errors.Is(ignored[0].Reason, ErrIssuerEvicted) {
			t.Errorf("gateway %d ignores %v, want one epoch with ErrIssuerEvicted", i, ignored)
		}
	}
}

// A gateway evicts another while it is evicted itself. A chain with both epochs is disputed until a member issues the next.
func TestDisputedEpoch(t *testing.T) {
	start, _ := first()
	honest, other := evict(start, 0, 1), evict(start, 1, 2)
	both := union(other, honest)
	if e := both.Disputed(); e == nil || e.IssuerID() != node(1) {
		t.Fatalf("Disputed() = %v, want the epoch of gateway 1", e)
	}
	if union(honest, both).Hash() != honest.Hash() {
		t.Fatal("a chain that had the eviction first takes the disputed epoch")
	}

	settled := must(both.Append(next(both, 3, renewal(both, 3))))
	if e := settled.Disputed(); e != nil {
		t.Errorf("after a member's next epoch, Disputed() = %v, want nil", e)
	}
	if union(honest, settled).Hash() != settled.Hash() {
		t.Error("a member's next epoch does not bring the disputed epoch along")
	}
}

// An epoch is disputed whenever the other branch ignores it, also if its issuer is not evicted.
func TestDisputedSignature(t *testing.T) {
	start, stolen := first()
	p := renewal(start, puppet, 2)
	p.Members = append(p.Members, node(puppet))
	theirs := must(start.Append(next(start, puppet, p, stolen)))
	e := union(theirs, evict(start, 0, 1)).Disputed()
	if e == nil || e.IssuerID() != node(puppet) {
		t.Fatalf("Disputed() = %v, want the epoch of the thief's identity", e)
	}
	if !errors.Is(e.Reason, ErrUnsigned) {
		t.Errorf("the thief's epoch is disputed with %v, want ErrUnsigned", e.Reason)
	}
	if e := union(evict(start, 1, 2), takeOffline(start, 0, stolen, offline)).Disputed(); e == nil || e.IssuerID() != node(1) {
		t.Errorf("Disputed() = %v, want the epoch that gateway 1 has issued under the replaced key", e)
	}
}

// A thief has the first signing key and any number of identities. No branch of theirs gets into a chain that has the eviction, nor into
// one that has only the offline key.
func TestThiefSignsNothing(t *testing.T) {
	start, stolen := first()
	locked := takeOffline(start, 0, stolen, offline, spare)
	asPuppet := func(c Chain, keys ...ed25519.PrivateKey) *Epoch {
		t := renewal(c, puppet, 0)
		t.Members = append(t.Members, node(puppet))
		return next(c, puppet, t, keys...)
	}
	taken := takeOffline(start, 1, stolen, thiefs)
	branches := map[string]Chain{
		"as the evicted gateway": evict(start, 1, 0, stolen),
		"as another identity":    must(start.Append(asPuppet(start, stolen))),
		"under their own key":    must(taken.Append(asPuppet(taken, thiefs))),
	}
	for name, c := range map[string]Chain{"evicted": evict(start, 0, 1), "offline": locked, "both": evict(locked, 0, 1, spare)} {
		for how, branch := range branches {
			got, ignored, err := c.Merge(branch.Encode())
			if err != nil || got.Hash() != c.Hash() {
				t.Errorf("%s, %s: Merge = %d epochs, %v, want the %d epochs unchanged", name, how, len(got.All()), err, len(c.All()))
			}
			if len(ignored) == 0 {
				t.Errorf("%s, %s: Merge reports no ignored epoch", name, how)
			}
		}
		if _, err := c.Append(asPuppet(c, stolen, thiefs)); !errors.Is(err, ErrUnsigned) {
			t.Errorf("%s: Append of the thief's epoch = %v, want ErrUnsigned", name, err)
		}
	}
	if _, err := locked.Append(next(locked, 0, renewal(locked, 0, 1), stolen)); !errors.Is(err, ErrUnsigned) {
		t.Errorf("Append of a member's epoch under the old key = %v, want ErrUnsigned", err)
	}
	replaced := takeOffline(locked, 0, spare, thiefs)
	if got := union(replaced, evict(locked, 2, 0, offline)); got.Hash() != replaced.Hash() {
		t.Error("a replaced offline key signs")
	}
}

func TestOtherCluster(t *testing.T) {
	ours, _ := first()
	theirs := must(Chain{}.Append(next(Chain{}, 1, renewal(Chain{}, 1))))
	if _, _, err := ours.Merge(theirs.Encode()); !errors.Is(err, ErrOtherCluster) {
		t.Errorf("Merge of another cluster's chain = %v, want ErrOtherCluster", err)
	}
}

// No change of a bit gives a chain with other epochs.
func TestEveryByteIsSigned(t *testing.T) {
	start, key := first()
	locked := takeOffline(start, 0, key, offline)
	c := evict(locked, 0, 1, offline)
	b := c.Missing(locked.Locator())
	for i := range b {
		b[i] ^= 1
		if got, _, _ := locked.Merge(b); got.Hash() != locked.Hash() {
			t.Errorf("byte %d of %d can be changed", i, len(b))
		}
		b[i] ^= 1
	}
	if got, _, err := locked.Merge(b); err != nil || got.Hash() != c.Hash() {
		t.Errorf("Merge of the unchanged bytes = %d epochs, %v, want %d epochs", len(got.All()), err, len(c.All()))
	}
}

// Only the issuer can change the signatures of an epoch, and only to valid signatures.
func TestSignaturesAreSigned(t *testing.T) {
	start, key := first()
	genuine := next(start, 0, renewal(start, 0, 1), key)
	for name, signatures := range map[string][]Signature{"added": {genuine.Sign(key), genuine.Sign(thiefs)}, "removed": nil} {
		changed := *genuine
		changed.signatures = signatures
		changed.setEncoding(changed.Encode())
		if _, _, err := start.Merge(changed.Record()); !errors.Is(err, ErrUnsigned) {
			t.Errorf("a signature is %s: Merge = %v, want ErrUnsigned", name, err)
		}
	}
	locked := takeOffline(start, 0, key, offline)
	p := next(locked, 1, renewal(locked, 1, 0)).Proposal
	forged := p.Sign(thiefs)
	named := KeyOf(offline)
	copy(forged[:], named[:])
	if _, err := locked.Append(Issue(p, Metadata{}, identity(1), forged)); !errors.Is(err, ErrUnsigned) {
		t.Errorf("a signature names another key: Append = %v, want ErrUnsigned", err)
	}
}

func TestEvictionAfterManyConcurrentEpochs(t *testing.T) {
	start, _ := first()
	var siblings []*Epoch
	for i := range 100 {
		siblings = append(siblings, next(start, 1, Proposal{WireGuard: Key{1, byte(i)}}))
	}
	c, _, err := start.Merge(encode(siblings))
	if err != nil || len(c.Heads()) != len(siblings) {
		t.Fatalf("Merge = %d heads, %v, want %d heads", len(c.Heads()), err, len(siblings))
	}
	got := union(start, evict(c, 0, 1))
	if got.Eviction(node(1)) == nil {
		t.Error("the merged chain lacks the eviction")
	}
	if len(got.Heads()) != 1 {
		t.Errorf("after the eviction, the chain has %d heads, want 1", len(got.Heads()))
	}
}

func FuzzMerge(f *testing.F) {
	start, key := first()
	locked := takeOffline(start, 0, key, offline)
	f.Add(evict(start, 0, 1).Encode())
	f.Add(locked.Encode())
	f.Fuzz(func(t *testing.T, b []byte) {
		loaded, _ := Load(b)
		// These calls must not panic.
		loaded.Disputed()
		locked.Missing(b)
		locked.Page(b, 100)
		_ = locked.Fetch(len(b)+1, func([]byte) ([]byte, error) { return b, nil }, func([]byte) (Chain, error) { return locked, nil })
		if got, _, _ := locked.Merge(b); got.Hash() != locked.Hash() {
			t.Error("an epoch is taken without the offline key")
		}
	})
}

// An issuer who has seen a signature of the offline key cannot make a second epoch with it.
func FuzzSignatureIsUsedOnce(f *testing.F) {
	start, key := first()
	locked := takeOffline(start, 0, key, offline)
	signed := next(locked, 1, renewal(locked, 1), offline)
	c := must(locked.Append(signed))
	f.Add(signed.Encode(), int64(1), int64(0), byte(0))
	f.Add(signed.Encode(), int64(0), int64(1), byte(1))
	f.Fuzz(func(t *testing.T, proposal []byte, at, since int64, vector byte) {
		p, err := DecodeProposal(proposal)
		if err != nil {
			return
		}
		again := Issue(p, Metadata{Hash{vector}, at, since}, identity(1), signed.signatures...)
		if got, _, _ := c.Merge(encode([]*Epoch{again})); got.Hash() != c.Hash() {
			t.Error("a second epoch is taken")
		}
	})
}
