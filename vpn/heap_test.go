package vpn

import (
	"math/rand/v2"
	"slices"
	"testing"
)

type ranked struct{ rank, at int }

func (r *ranked) before(o *ranked) bool { return r.rank < o.rank }
func (r *ranked) position() *int        { return &r.at }

// Whatever is pushed, changed and removed, items come out in order and know where they are.
func TestPriorityQueue(t *testing.T) {
	r := rand.New(rand.NewPCG(1, 2))
	for range 200 {
		var q priorityQueue[*ranked]
		var want []int
		for range r.IntN(50) {
			q.push(&ranked{rank: r.IntN(20)})
		}
		for range r.IntN(50) {
			if len(q) == 0 {
				break
			}
			x := q[r.IntN(len(q))]
			if r.IntN(2) == 0 {
				q.remove(x)
			} else {
				x.rank = r.IntN(20)
				q.fix(x)
			}
			for i, x := range q {
				if x.at != i {
					t.Fatalf("the item at %d believes to be at %d", i, x.at)
				}
			}
		}
		for _, x := range q {
			want = append(want, x.rank)
		}
		slices.Sort(want)
		for _, rank := range want {
			if got := q.pop().rank; got != rank {
				t.Fatalf("pop returns the rank %d, want %d", got, rank)
			}
		}
		if len(q) != 0 {
			t.Fatalf("%d items are left, want 0", len(q))
		}
	}
}
