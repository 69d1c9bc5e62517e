package node

import (
	"context"
	"crypto/ed25519"
	"flag"
	"log/slog"
	"runtime/debug"
	"strconv"
	"testing"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/internal/testenv"
	"gatemesh/node/api"
	"gatemesh/node/api/agefile"
	"gatemesh/node/internal/admin/access"
	"gatemesh/node/internal/membership"
)

// Invite makes a join token that only the gateway with this key can use.
func Invite(ctx context.Context, n *Node, key ed25519.PublicKey) (*membership.JoinToken, error) {
	id := gateway.IDOf(key)
	made, err := n.membership.IssueToken(ctx, api.NewToken{TTL: 600, Uses: 1, Label: "test"}, cluster.Parent{}, &id)
	return &made.Secret, err
}

// Row returns the latest row of a device in a gateway's session table.
func Row(n *Node, device cluster.Key) placement.Session {
	row, _ := n.sessions.Table().Latest(device)
	return row
}

// Outnumbered reports whether a gateway takes itself to be on the smaller side of a partition.
func Outnumbered(n *Node) bool { return n.sessions.Outnumbered() }

// Loads returns the loads by which a gateway steers devices.
func Loads(n *Node) []placement.Load { return n.sessions.Loads() }

// TestMain makes the derivation of keys from passwords cheap. The tests of the program use the real cost in a long run.
func TestMain(m *testing.M) {
	access.PasswordMemory, agefile.WorkFactor = 64, 10
	testenv.Oversubscribe()
	if strconv.IntSize == 32 { // each store takes 64 MB to write a table, so many clusters at once exhaust the address space
		_ = flag.Set("test.parallel", "2") // cannot fail
		debug.SetMemoryLimit(2 << 30)
	}
	m.Run()
}

// Inside returns the store and the logger of a gateway.
func Inside(n *Node) (*cluster.Store, *slog.Logger) { return n.store, n.log }

// InitiationsSent returns how many initiations a gateway has made for devices. The gateway may have stopped.
func InitiationsSent(n *Node) uint64 { return n.plane.engine.Load().Stats().InitiationsSent }
