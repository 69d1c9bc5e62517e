package mesh_test

import (
	"bytes"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/fxamacker/cbor/v2"

	"gatemesh/internal/testenv"
	"gatemesh/mesh"
	"gatemesh/mesh/meshtest"
)

// historyStream is a history as a [mesh.Stream].
type historyStream struct{ *history }

func (h historyStream) Mark() [2]uint64 {
	_, mark := h.Since([2]uint64{})
	return mark
}

func (h historyStream) Since(mark [2]uint64) ([][]byte, [2]uint64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	own := h.lists[h.self]
	if int(mark[0]) == len(own) {
		return nil, mark
	}
	part, _ := cbor.Marshal(historyPart{h.self, int(mark[0]), own[mark[0]:]}) // cannot fail
	return [][]byte{part}, [2]uint64{uint64(len(own))}
}

func (h *history) mergeCount() int {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.merges
}

// withReplicas runs a test on an idle cluster, once with a State and once with a Stream.
func withReplicas(t *testing.T, n int, latency time.Duration, test func(r *ring, streamed bool)) {
	for name, streamed := range map[string]bool{"state": false, "stream": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := &ring{t: t, net: meshtest.NewNetwork(1)}
				r.net.Latency(latency, 0)
				r.all = startCluster(t, r.net, n, func(c *mesh.Config) {
					if streamed {
						c.States["config"] = historyStream{c.States["config"].(*history)}
					}
				})
				slices.SortFunc(r.all, func(a, b *testGateway) int { return a.id().Compare(b.id()) })
				r.settle()
				time.Sleep(2 * time.Second)
				test(r, streamed)
			})
		})
	}
}

// wantEntries waits until all gateways have n entries.
func (r *ring) wantEntries(n int, limit time.Duration, what string) {
	r.t.Helper()
	took := within(r.t, limit, what, func() bool {
		return !slices.ContainsFunc(r.all, func(g *testGateway) bool { return g.state.total() != n })
	})
	r.t.Log(what, "after", took)
}

func TestChangeTravelsOnce(t *testing.T) {
	withReplicas(t, 8, time.Millisecond, func(r *ring, streamed bool) {
		for _, author := range r.all {
			author.state.add([]byte("x"))
			time.Sleep(80 * time.Millisecond) // less than a round of repair takes
		}
		merges := 0
		for _, g := range r.all {
			merges += g.state.mergeCount()
			isStale := func(p mesh.Progress) bool { return !bytes.Equal(p.Digest, g.state.Digest()) }
			if !streamed && slices.ContainsFunc(g.mesh.Progress("config"), isStale) {
				r.t.Errorf("%s does not know that all peers have all changes", g.cfg.Name)
			}
		}
		r.wantEntries(8, time.Millisecond, "all changes")
		if once := 8 * 7; merges > once+7 { // a comparison may cross a change
			r.t.Errorf("%d merges, want %d", merges, once)
		}
	})
}

func TestChangePassesASilentCut(t *testing.T) {
	for _, latency := range []time.Duration{time.Millisecond, 70 * time.Millisecond} {
		withReplicas(t, testenv.Size(8, 30), latency, func(r *ring, _ bool) {
			author, cut := r.all[0], r.all[4] // neither watches the other
			r.net.Cut(hosts(author), hosts(cut))
			for n := 1; n <= 20; n++ { // before the link is given up, without a link, and with a relay
				author.state.add([]byte("x"))
				r.wantEntries(n, time.Second, "the change")
				time.Sleep(200 * time.Millisecond)
			}
		})
	}
}

func TestChangeOutlivesItsAuthor(t *testing.T) {
	withReplicas(t, testenv.Size(10, 30), time.Millisecond, func(r *ring, _ bool) {
		author := r.all[0]
		r.all = r.all[1:]
		r.net.Cut(hosts(author), hosts(r.all[1:]...))
		author.state.add([]byte("x"))
		time.Sleep(5 * time.Millisecond)
		r.net.Vanish(author.host)
		r.wantEntries(1, time.Second, "the last change")
	})
}

// A busy gateway merges the last change of a dead author after the others have finished their repair.
func TestLateChangeOutlivesItsAuthor(t *testing.T) {
	const lag = 3 * time.Second
	withReplicas(t, 6, time.Millisecond, func(r *ring, _ bool) {
		author, busy := r.all[0], r.all[1]
		r.all = r.all[1:]
		busy.state.mu.Lock()
		busy.state.lag = lag
		busy.state.mu.Unlock()
		r.net.Cut(hosts(author), hosts(r.all[1:]...))
		author.state.add([]byte("x"))
		time.Sleep(5 * time.Millisecond)
		r.net.Vanish(author.host)
		time.Sleep(lag)
		r.wantEntries(1, 500*time.Millisecond, "the last change")
	})
}
