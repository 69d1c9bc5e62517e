package mesh

import (
	"cmp"
	"reflect"
	"strings"
	"testing"
	"time"
)

func TestNextStep(t *testing.T) {
	a, b := []byte("a"), []byte("b") // digests
	for name, c := range map[string]struct {
		before      stateSync
		ours        []byte
		want        step // its field "from" counts only with a delta
		wantChanged bool // the local change is still to be sent
	}{
		"the first exchange": {
			before: stateSync{digestDue: digestDue{ask: true}},
			ours:   a,
			want:   step{digest: true, want: true},
		},
		"nothing to do": {
			before: stateSync{known: true, theirs: a},
			ours:   a,
		},
		"a local change": {
			before: stateSync{known: true, theirs: a, changed: true},
			ours:   b,
			want:   step{delta: true, from: a},
		},
		"a local change that the peer has": {
			before: stateSync{known: true, theirs: b, changed: true},
			ours:   b,
		},
		"a local change before the peer's first digest": {
			before:      stateSync{changed: true},
			ours:        b,
			wantChanged: true,
		},
		"a local change while a delta is in flight": {
			before:      stateSync{known: true, theirs: a, changed: true, inFlight: time.Unix(1, 0)},
			ours:        b,
			wantChanged: true,
		},
		"the peer wants an answer and lacks nothing": {
			before: stateSync{known: true, theirs: a, digestCame: true, owesEnd: true},
			ours:   a,
			want:   step{end: true},
		},
		"the peer wants an answer": {
			before: stateSync{known: true, theirs: a, digestCame: true, owesEnd: true, sent: b},
			ours:   b,
			want:   step{delta: true, from: a, end: true},
		},
		"the peer differs, and has never seen our digest": {
			before: stateSync{known: true, theirs: a, digestCame: true},
			ours:   b,
			want:   step{delta: true, from: a},
		},
		"the peer differs, and asks for our digest": {
			before: stateSync{known: true, theirs: a, digestCame: true, digestDue: digestDue{digestAsked: true}, sent: b},
			ours:   b,
			want:   step{digest: true, delta: true, from: a},
		},
		"the peer is equal, and asks for our digest": {
			before: stateSync{known: true, theirs: b, digestCame: true, digestDue: digestDue{digestAsked: true}},
			ours:   b,
			want:   step{digest: true},
		},
		"the peer is stuck": {
			before: stateSync{known: true, theirs: a, digestCame: true, stuck: true, sent: b},
			ours:   b,
		},
		"the peer is stuck, but we have changed": {
			before: stateSync{known: true, theirs: a, changed: true, stuck: true},
			ours:   b,
			want:   step{delta: true, from: a},
		},
		"an offer": {
			before: stateSync{known: true, theirs: a, digestDue: digestDue{offer: true}},
			ours:   b,
			want:   step{digest: true, ask: true},
		},
		"an offer to an equal peer": {
			before: stateSync{known: true, theirs: b, digestDue: digestDue{offer: true}},
			ours:   b,
		},
		"a periodic comparison": {
			before: stateSync{known: true, theirs: b, digestDue: digestDue{compare: true}, synced: true},
			ours:   b,
			want:   step{digest: true, ask: true},
		},
		"a periodic comparison before the first sync": {
			before: stateSync{known: true, theirs: b, digestDue: digestDue{compare: true}},
			ours:   b,
			want:   step{digest: true, want: true, ask: true},
		},
		"an acknowledgement": {
			before: stateSync{known: true, theirs: a, digestDue: digestDue{ack: true}},
			ours:   a,
			want:   step{digest: true, ack: true},
		},
	} {
		t.Run(name, func(t *testing.T) {
			r := c.before
			got := r.nextStep(c.ours)
			got.whole = false // see TestComparisonBeginsWithAHash
			if !got.delta {
				got.from = nil
			}
			if !reflect.DeepEqual(got, c.want) {
				t.Errorf("nextStep() = %+v, want %+v", got, c.want)
			}
			if r.changed != c.wantChanged {
				t.Errorf("afterwards, changed = %t, want %t", r.changed, c.wantChanged)
			}
			if r.sending != c.want.delta {
				t.Errorf("afterwards, sending = %t, want %t", r.sending, c.want.delta)
			}
			if string(r.deltaBase) != string(c.want.from) {
				t.Errorf("afterwards, deltaBase = %q, want %q", r.deltaBase, c.want.from)
			}
			if got.digest && string(r.sent) != string(c.ours) {
				t.Errorf("afterwards, sent = %q, want our digest %q", r.sent, c.ours)
			}
		})
	}
}

func TestOnDigest(t *testing.T) {
	now := time.Unix(100, 0)
	awaitingAck := func() stateSync {
		return stateSync{replica: &replica{}, deltaBase: []byte("a"), inFlight: now.Add(-time.Second)}
	}
	t.Run("a digest crosses our delta", func(t *testing.T) {
		r := stateSync{replica: &replica{}, deltaBase: []byte("a"), sending: true}
		r.onDigest(digest{Have: []byte("x"), Want: true}, nil, now)
		if r.known {
			t.Error("the digest is recorded, although our delta is about to outdate it")
		}
		if !r.owesEnd {
			t.Error("the digest's request for an answer is forgotten")
		}
	})
	t.Run("an acknowledgement", func(t *testing.T) {
		r := awaitingAck()
		r.onDigest(digest{Have: []byte("b"), Ack: true}, nil, now)
		if !r.inFlight.IsZero() {
			t.Error("the delta is still in flight")
		}
		if r.stuck {
			t.Error("the peer counts as stuck, although its digest has changed")
		}
		if string(r.theirs) != "b" {
			t.Errorf("the peer's digest is recorded as %q, want %q", r.theirs, "b")
		}
		if !r.digestCame {
			t.Error("digestCame = false, want true")
		}
	})
	t.Run("an acknowledgement without progress", func(t *testing.T) {
		r := awaitingAck()
		r.onDigest(digest{Have: []byte("a"), Ack: true}, nil, now)
		if !r.stuck {
			t.Error("the peer does not count as stuck")
		}
		r.onDigest(digest{Have: []byte("a")}, nil, now)
		if r.stuck {
			t.Error("the peer still counts as stuck after its next digest")
		}
	})
	t.Run("the acknowledgement never comes", func(t *testing.T) {
		r := stateSync{inFlight: now.Add(-ackTimeout)}
		r.onDigest(digest{Have: []byte("a")}, nil, now)
		if !r.known {
			t.Error("a digest after ackTimeout is ignored")
		}
		if !r.inFlight.IsZero() {
			t.Error("the delta is still in flight after ackTimeout")
		}
	})
}

// A comparison takes two hashes if the replicas are equal. Otherwise each side sends its digest once.
func TestComparisonBeginsWithAHash(t *testing.T) {
	for theirs, want := range map[string]string{"a": "hash hash", "b": "hash b a"} {
		digests := [][]byte{[]byte("a"), []byte(theirs)}
		sides := []*stateSync{{replica: &replica{}, synced: true}, {replica: &replica{}, synced: true}}
		sides[0].compare = true
		var sent []string
		for from := 0; sides[from].digestDue != (digestDue{}) && len(sent) < 9; from = 1 - from {
			d := sides[from].nextDigest(digests[from]).message("", digests[from], false)
			sent = append(sent, cmp.Or(string(d.Have), "hash"))
			sides[1-from].onDigest(d, digests[1-from], time.Now())
		}
		if got := strings.Join(sent, " "); got != want {
			t.Errorf("a and %s: sent %q, want %q", theirs, got, want)
		}
		for i, r := range sides {
			if !r.peerHas(digests[1-i]) {
				t.Errorf("a and %s: side %d takes the peer's digest for %q", theirs, i, r.theirs)
			}
		}
	}
}

func TestReportDoesNotOverruleThePeer(t *testing.T) {
	old, ours := []byte("old"), []byte("ours")
	for name, c := range map[string]struct {
		r      stateSync
		counts bool
	}{
		"an earlier digest":         {stateSync{oursThen: old}, true},
		"a digest since our change": {stateSync{oursThen: ours}, false},
		"a full disk":               {stateSync{unsaved: true}, false},
		"a failed merge":            {stateSync{stuck: true}, false},
		"our write is unsent":       {stateSync{changed: true}, false},
		"our write is in flight":    {stateSync{sending: true}, false},
		"a request for a delta":     {stateSync{owesEnd: true}, false},
	} {
		c.r.synced = true
		c.r.onReportedSaved(ours, time.Now())
		if got := c.r.peerHas(ours); got != c.counts {
			t.Errorf("%s: after the report, peerHas() = %t, want %t", name, got, c.counts)
		}
	}
}
