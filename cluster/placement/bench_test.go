package placement

import (
	"math/rand/v2"
	"testing"

	"gatemesh/cluster/model"
)

func BenchmarkPlace(b *testing.B) {
	rnd := rand.New(rand.NewPCG(1, 1))
	own := Load{Node: testNode(0), Sessions: 300, Capacity: 1024}
	var peers []Load
	for i := range 16 {
		peers = append(peers, Load{Node: testNode(i + 1), Sessions: 290 + i, Capacity: 1024})
	}
	b.ReportAllocs()
	for b.Loop() {
		Choose(own, peers, rnd)
	}
}

func BenchmarkSuccessors(b *testing.B) {
	var alive []Candidate
	for i := range 16 {
		alive = append(alive, Candidate{Node: testNode(i), Capacity: 1024})
	}
	b.ReportAllocs()
	for b.Loop() {
		Successors(model.Key{1}, testNode(3), alive)
	}
}

func BenchmarkSessionsPut(b *testing.B) {
	t := table(0, 1)
	s := session(0, 1)
	b.ReportAllocs()
	for i := 0; b.Loop(); i++ {
		s.Device = testKey(i % 10_000)
		s.Term = uint64(i) + 1
		t.Put(s)
	}
}

// BenchmarkSessionsPush sends one change to a peer that has ten thousand rows.
func BenchmarkSessionsPush(b *testing.B) {
	t, peer := table(0, 1), table(1, 1)
	for i := range 10_000 {
		s := session(0, 1)
		s.Device = testKey(i)
		t.Put(s)
	}
	pull(b, peer, t)
	s := session(0, 2)
	for i := 0; b.Loop(); i++ {
		s.Device = testKey(i % 10_000)
		s.Term = uint64(i) + 2
		t.Put(s)
		pull(b, peer, t)
	}
}
