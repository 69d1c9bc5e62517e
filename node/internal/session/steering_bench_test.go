package session

import (
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
)

// BenchmarkDecide is the steering decision for a device that retries, and for a new one, by placement among that
// many other gateways. A hundred initiations come in a second, and each decision is forgotten in its time.
func BenchmarkDecide(b *testing.B) {
	for _, n := range []int{2, 16, 64} {
		for _, known := range []bool{true, false} {
			b.Run(fmt.Sprintf("peers=%d/known=%t", n, known), func(b *testing.B) {
				self := gateway.ID{1}
				peers := make([]placement.Load, n)
				for i := range peers {
					peers[i] = placement.Load{Node: gateway.ID{2, byte(i)}, Sessions: 100 + i, Capacity: 1000}
				}
				place := func(answering int, r *rand.Rand) (gateway.ID, bool) {
					return placement.Choose(placement.Load{Node: self, Sessions: 150 + answering, Capacity: 1000}, peers, r)
				}
				s := newSteering(self, 1)
				now := time.Unix(5000, 0)
				k := handshakeRequest{accepts: func(gateway.ID) bool { return true }}
				b.ReportAllocs()
				for i := 0; b.Loop(); i++ {
					device := uint64(i)
					if known {
						device %= 100
					}
					binary.BigEndian.PutUint64(k.device[:], device)
					k.now = now.Add(time.Duration(i) * 10 * time.Millisecond)
					s.decide(k, place)
				}
			})
		}
	}
}
