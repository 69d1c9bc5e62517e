package mesh

import (
	"crypto/tls"
	"iter"
	"net"
	"testing"
	"testing/synctest"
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
