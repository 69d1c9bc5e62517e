package discovery_test

import (
	"context"
	"crypto/ed25519"
	"crypto/sha256"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net/netip"
	"os"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/internal/testenv"
	"gatemesh/mesh/discovery"
	"gatemesh/mesh/meshtest"
)

// starter is a gateway that looks for its cluster. It creates one or joins one, and then announces
// itself as a member.
type starter struct {
	i     int
	after time.Duration // delay of its start
	work  time.Duration // time between Find and the announcement
	port  uint16
}

func (s starter) find(n *meshtest.Network, clusterKey byte) discovery.Config {
	return discovery.Config{
		Key:        seededKey(fmt.Sprint("s", s.i)),
		ClusterKey: [32]byte{clusterKey},
		Port:       s.port,
		LAN:        n.LAN(meshtest.Addr(s.i)),
		Log:        lanLog(),
	}
}

// runStarters runs the starters and returns those that created a cluster, and when the last one was a
// member.
func runStarters(t *testing.T, n *meshtest.Network, starters ...starter) (founders []int, last time.Duration) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	var mu sync.Mutex
	var starts, announcers sync.WaitGroup
	at := time.Now()
	for _, s := range starters {
		n.Host(meshtest.Addr(s.i))
		starts.Go(func() {
			time.Sleep(s.after)
			cfg := s.find(n, 1)
			members, err := discovery.Find(ctx, cfg)
			if err != nil {
				t.Errorf("Find() = %v, want nil", err)
				return
			}
			mu.Lock()
			if len(members) == 0 {
				founders = append(founders, s.i)
				if d := time.Since(at) - s.after; d < 2*time.Second {
					t.Errorf("a starter creates a cluster after %v, want it to listen for 2 s first", d)
				}
			}
			mu.Unlock()
			time.Sleep(s.work)
			announcers.Go(func() {
				if err := discovery.Announce(ctx, cfg); err != nil {
					t.Errorf("Announce() = %v, want nil", err)
				}
			})
		})
	}
	starts.Wait()
	last = time.Since(at)
	cancel()
	announcers.Wait()
	return founders, last
}

func TestOneStarterBegins(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		founders, d := runStarters(t, meshtest.NewNetwork(1), starter{i: 1, port: 7946})
		if len(founders) != 1 {
			t.Errorf("the starters %v have created a cluster, want one", founders)
		}
		if d > 2500*time.Millisecond {
			t.Errorf("the starter is a member after %v, want at most 2.5 s", d)
		}
	})
}

func TestSimultaneousStartersBeginOneCluster(t *testing.T) {
	for _, loss := range []float64{0, 0.2} {
		rng := rand.New(rand.NewPCG(7, uint64(loss*10)))
		var worst time.Duration
		for round := range testenv.Size(40, 200) {
			synctest.Test(t, func(t *testing.T) {
				n := meshtest.NewNetwork(uint64(round))
				n.Loss(loss)
				var list []starter
				for i := 1; i <= 3; i++ {
					list = append(list, starter{
						i: i, port: 7946,
						after: rand.N(time.Second), work: time.Duration(rng.Int64N(int64(2 * time.Second))),
					})
				}
				founders, d := runStarters(t, n, list...)
				if len(founders) != 1 {
					t.Errorf("round %d, loss %v: the starters %v have created a cluster, want one of %+v", round, loss, founders, list)
				}
				worst = max(worst, d)
			})
		}
		t.Logf("loss %v: all were members after at most %v", loss, worst)
	}
}

// The starter with the lowest ID disappears while the others wait for it.
func TestLowestStarterVanishes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		list := []starter{{i: 1, port: 7946}, {i: 2, port: 7946}, {i: 3, port: 7946}}
		slices.SortFunc(list, func(a, b starter) int {
			x, y := idOf(a.i), idOf(b.i)
			return slices.Compare(x[:], y[:])
		})
		n.Host(meshtest.Addr(list[0].i))
		time.AfterFunc(time.Second, func() { n.Vanish(meshtest.Addr(list[0].i)) })
		ctx, cancel := context.WithTimeout(t.Context(), 1500*time.Millisecond)
		defer cancel()
		go func() { _, _ = discovery.Find(ctx, list[0].find(n, 1)) }()
		founders, d := runStarters(t, n, list[1:]...)
		if want := []int{list[1].i}; !slices.Equal(founders, want) {
			t.Errorf("the starters %v have created a cluster, want %v, which has the next lowest ID", founders, want)
		}
		if d > 7*time.Second {
			t.Errorf("all starters are members after %v, want at most 7 s", d)
		}
	})
}

func idOf(i int) gateway.ID {
	return gateway.IDOf(seededKey(fmt.Sprint("s", i)).Public().(ed25519.PublicKey))
}

func seededKey(seed string) ed25519.PrivateKey {
	s := sha256.Sum256([]byte(seed))
	return ed25519.NewKeyFromSeed(s[:])
}

// lanLog discards the log unless MESH_LOG is set.
func lanLog() *slog.Logger {
	if os.Getenv("MESH_LOG") == "" {
		return slog.New(slog.DiscardHandler)
	}
	return slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelDebug}))
}

func TestFindsMembersOfItsClusterOnly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		ctx, cancel := context.WithCancel(t.Context())
		var wg sync.WaitGroup
		for i := 1; i <= 4; i++ {
			n.Host(meshtest.Addr(i))
			s := starter{i: i, port: uint16(7000 + i)}
			wg.Go(func() { _ = discovery.Announce(ctx, s.find(n, byte(1+i%2))) })
		}
		time.Sleep(time.Second)
		n.Host(meshtest.Addr(9))
		at := time.Now()
		found, err := discovery.Find(ctx, starter{i: 9, port: 7946}.find(n, 1))
		if err != nil {
			t.Errorf("Find() = %v, want nil", err)
		}
		if took := time.Since(at); took > time.Second {
			t.Errorf("Find() took %v, want at most a second", took)
		}
		slices.SortFunc(found, netip.AddrPort.Compare)
		want := []netip.AddrPort{
			netip.AddrPortFrom(meshtest.Addr(2), 7002), netip.AddrPortFrom(meshtest.Addr(4), 7004),
		}
		if !slices.Equal(found, want) {
			t.Errorf("Find() = %v, want %v", found, want)
		}
		cancel()
		wg.Wait()
		if _, err := discovery.Find(ctx, starter{i: 9}.find(n, 1)); !errors.Is(err, context.Canceled) {
			t.Errorf("Find(a cancelled context) = %v, want context.Canceled", err)
		}
	})
}

// Replaying an old beacon of a lower ID only delays the others: its count does not rise, so that
// candidate counts as gone.
func TestReplayedBeaconDelaysButDoesNotStop(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		lower, higher := starter{i: 1, port: 7946}, starter{i: 2, port: 7946}
		if a, b := idOf(1), idOf(2); slices.Compare(a[:], b[:]) > 0 {
			lower, higher = higher, lower
		}
		n.Host(meshtest.Addr(lower.i))
		n.Host(meshtest.Addr(66))
		mallory, err := n.LAN(meshtest.Addr(66)).Open("mallory", 7946, nil)
		if err != nil {
			t.Fatal(err)
		}
		short, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		go func() { _, _ = discovery.Find(short, lower.find(n, 1)) }()
		old, _, err := mallory.Receive(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		time.Sleep(2 * time.Second)
		ctx, stop := context.WithCancel(t.Context())
		var wg sync.WaitGroup
		wg.Go(func() {
			for ctx.Err() == nil {
				_ = mallory.Announce(old)
				time.Sleep(100 * time.Millisecond)
			}
		})
		founders, d := runStarters(t, n, higher)
		if len(founders) != 1 {
			t.Errorf("the starters %v have created a cluster, want one", founders)
		}
		if d > 6*time.Second {
			t.Errorf("the starter is a member after %v, want at most 6 s", d)
		}
		stop()
		wg.Wait()
		mallory.Close()
	})
}
