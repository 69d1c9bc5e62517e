package cluster

import (
	"bytes"
	"encoding/hex"
	"testing"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
)

// Devices' files hold these keys. The expected value is from Python's hmac module.
func TestBackupPeerKeyNeverChanges(t *testing.T) {
	var k KeyPair
	copy(k.Secret[:], bytes.Repeat([]byte{1}, 32))
	got := k.backupPeerKey(gateway.ID(bytes.Repeat([]byte{2}, 16)))
	wantEqual(t, "backupPeerKey", hex.EncodeToString(got[:]), "aa7a01ba0168fa21469f39c05af82434b2db13f8ddfe6952e2c420d5140359f6")
}

func TestOriginOutlastsAnyNumberOfReplacements(t *testing.T) {
	g := model.Gateway{Node: testNode(0)}
	for i := 1; i <= 2*maxReplaced; i++ {
		g = model.Gateway{Node: testNode(i), Replaced: withReplaced(g)}
	}
	wantEqual(t, "Origin", g.Origin(), testNode(0))
	wantLen(t, "Replaced", g.Replaced, maxReplaced)
	wantEqual(t, "the last replaced gateway", g.Replaced[maxReplaced-1], testNode(2*maxReplaced-1))
}
