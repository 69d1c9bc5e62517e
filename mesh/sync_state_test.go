package mesh

import (
	"cmp"
	"strings"
	"testing"
	"time"
)

func TestNextStep(t *testing.T) {
	now := time.Unix(1, 0)
	a, b := []byte("a"), []byte("b")
	for name, c := range map[string]struct {
		r     stateSync
		ours  []byte
		want  step
		check func(*stateSync) bool
	}{
		"first":   {stateSync{digestDue: digestDue{ask: true}}, a, step{digest: true, want: true}, nil},
		"nothing": {stateSync{known: true, theirs: a}, a, step{}, nil},
		"push": {
			stateSync{known: true, theirs: a, changed: true},
			b,
			step{delta: true, from: a},
			func(r *stateSync) bool { return r.sending && !r.changed && string(r.deltaBase) == "a" },
		},
		"push to one that has it": {stateSync{known: true, theirs: b, changed: true}, b, step{from: b}, nil},
		"push before their digest": {
			stateSync{changed: true},
			b,
			step{},
			func(r *stateSync) bool { return r.changed },
		},
		"push while one is in flight": {
			stateSync{known: true, theirs: a, changed: true, inFlight: now},
			b,
			step{},
			func(r *stateSync) bool { return r.changed },
		},
		"they want an answer and lack nothing": {stateSync{known: true, theirs: a, digestCame: true, owesEnd: true}, a, step{from: a, end: true}, nil},
		"they want an answer":                  {stateSync{known: true, theirs: a, digestCame: true, owesEnd: true, sent: b}, b, step{delta: true, from: a, end: true}, nil},
		"theirs differs, ours they never saw":  {stateSync{known: true, theirs: a, digestCame: true}, b, step{delta: true, from: a}, nil},
		"theirs differs, they ask":             {stateSync{known: true, theirs: a, digestCame: true, digestDue: digestDue{digestAsked: true}, sent: b}, b, step{digest: true, delta: true, from: a}, nil},
		"theirs is the same, they ask":         {stateSync{known: true, theirs: b, digestCame: true, digestDue: digestDue{digestAsked: true}}, b, step{digest: true, from: b}, nil},
		"stuck":                                {stateSync{known: true, theirs: a, digestCame: true, stuck: true, sent: b}, b, step{from: a}, nil},
		"stuck, but we have changed":           {stateSync{known: true, theirs: a, changed: true, stuck: true}, b, step{delta: true, from: a}, nil},
		"offer":                                {stateSync{known: true, theirs: a, digestDue: digestDue{offer: true}}, b, step{digest: true, ask: true, from: a}, nil},
		"offer to one that has it":             {stateSync{known: true, theirs: b, digestDue: digestDue{offer: true}}, b, step{from: b}, nil},
		"time for a digest":                    {stateSync{known: true, theirs: b, digestDue: digestDue{compare: true}, synced: true}, b, step{digest: true, ask: true, from: b}, nil},
		"time for a digest, not synced":        {stateSync{known: true, theirs: b, digestDue: digestDue{compare: true}}, b, step{digest: true, want: true, ask: true, from: b}, nil},
		"acknowledge":                          {stateSync{known: true, theirs: a, digestDue: digestDue{ack: true}}, a, step{digest: true, ack: true, from: a}, nil},
	} {
		r := c.r
		got := r.nextStep(c.ours)
		if got.digest != c.want.digest || got.want != c.want.want || got.ack != c.want.ack || got.ask != c.want.ask ||
			got.delta != c.want.delta || got.end != c.want.end || (got.delta && string(got.from) != string(c.want.from)) {
			t.Errorf("%s: %+v", name, got)
		}
		if c.check != nil && !c.check(&r) {
			t.Errorf("%s: left %+v", name, r)
		}
		if got.digest && string(r.sent) != string(c.ours) {
			t.Errorf("%s: sent is not noted", name)
		}
	}
}

func TestOnDigest(t *testing.T) {
	now := time.Unix(100, 0)
	r := stateSync{replica: &replica{}, deltaBase: []byte("a"), sending: true}
	r.onDigest(digest{Have: []byte("x"), Want: true}, nil, now)
	if r.known || !r.owesEnd {
		t.Error("a digest that crossed our delta counts, or its wish does not")
	}
	r = stateSync{replica: &replica{}, deltaBase: []byte("a"), inFlight: now.Add(-time.Second)}
	r.onDigest(digest{Have: []byte("b"), Ack: true}, nil, now)
	if !r.inFlight.IsZero() || r.stuck || string(r.theirs) != "b" || !r.digestCame {
		t.Errorf("acknowledged: %+v", r)
	}
	r = stateSync{replica: &replica{}, deltaBase: []byte("a"), inFlight: now.Add(-time.Second)}
	r.onDigest(digest{Have: []byte("a"), Ack: true}, nil, now)
	if !r.stuck {
		t.Error("acknowledged without progress")
	}
	r.onDigest(digest{Have: []byte("a")}, nil, now)
	if r.stuck {
		t.Error("stuck for ever")
	}
	r = stateSync{inFlight: now.Add(-ackTimeout)}
	r.onDigest(digest{Have: []byte("a")}, nil, now)
	if !r.known || !r.inFlight.IsZero() {
		t.Error("an acknowledgement that never comes blocks for ever")
	}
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
			t.Errorf("%s: the report counts: %v", name, got)
		}
	}
}
