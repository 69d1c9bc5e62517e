package mesh

import (
	"crypto/tls"
	"iter"
	"net"
	"testing"
	"testing/synctest"
	"time"
)

// fixedState is a State whose every delta has one part.
type fixedState struct{ State }

func (fixedState) Digest() []byte { return []byte("ours") }

func (fixedState) Delta([]byte) iter.Seq2[[]byte, error] {
	return func(yield func([]byte, error) bool) { yield([]byte("part"), nil) }
}

// The connection fails after the delta of one state has begun, at the digest of the next state. The bubble panics if
// the goroutine of that delta's iterator is left behind.
func TestFailedWriteStopsEveryDelta(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		conn, _ := net.Pipe()
		conn.Close()
		x := &syncConn{link: &link{mesh: &Mesh{}}, wire: &wire{conn: tls.Server(conn, nil)}, states: []*stateSync{
			{replica: newReplica("config", fixedState{}), known: true, changed: true},
			{replica: newReplica("sessions", fixedState{}), digestDue: digestDue{ask: true}},
		}}
		if err := x.write(); err == nil {
			t.Error("write() on a closed connection = nil, want an error")
		}
		if !x.states[0].sending {
			t.Error("no delta has begun, so the test shows nothing")
		}
	})
}

// While another peer's delta is merged, only a request for a delta waits, and only up to maxHold. An acknowledgement or a
// local change, which may be a revocation, is sent at once.
func TestOnlyRequestsAreHeldBack(t *testing.T) {
	request := digestDue{ask: true}
	for _, c := range []struct {
		name  string
		state stateSync
		want  bool
	}{
		{"a request", stateSync{digestDue: request}, true},
		{"a request and an acknowledgement", stateSync{digestDue: digestDue{ask: true, ack: true}}, false},
		{"a request and a local change", stateSync{digestDue: request, changed: true, known: true}, false},
		{"a request that has waited", stateSync{digestDue: request, heldSince: time.Now().Add(-time.Hour)}, false},
	} {
		c.state.replica = newReplica("config", fixedState{})
		c.state.mergeSlots <- struct{}{}
		x := &syncConn{link: &link{mesh: &Mesh{}}}
		if got := x.holdsBack(&c.state, time.Now()); got != c.want {
			t.Errorf("%s: holdsBack() = %v, want %v", c.name, got, c.want)
		}
	}
}
