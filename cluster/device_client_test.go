package cluster

import (
	"bytes"
	"slices"
	"testing"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
)

func TestClientReplacesTheBackupsOfItsFile(t *testing.T) {
	ctx, s, k := t.Context(), withPool(t, openReplica(t, 0), "10.0.0.0/16"), testKey(0)
	check(t, second(s.AddDeviceWithFile(ctx, "laptop", k, testFile, nil)))
	has := func(client bool, backup gateway.ID) {
		t.Helper()
		if a, err := s.Access(k); err != nil || a.HasClient != client || !slices.Equal(a.Backups, []gateway.ID{backup}) {
			t.Errorf("%+v, %v; want client: %v, backup %v", a, err, client, backup)
		}
	}
	has(false, testNode(2))
	clients := map[model.Key]*model.Client{k: {OS: "linux", Backups: []model.BackupGateway{{Node: testNode(3), Endpoint: "c.example:1"}}}, testKey(1): {}}
	check(t, s.SetClients(ctx, clients))
	has(true, testNode(3))
	before := s.Digest()
	if check(t, s.SetClients(ctx, clients)); !bytes.Equal(before, s.Digest()) {
		t.Error("the same record was written again")
	}
	check(t, s.SetDeviceFile(ctx, k, testFile))
	has(false, testNode(2))
	check(t, s.SetClients(ctx, map[model.Key]*model.Client{k: {Hostname: "a\x1b[2J"}})) // as another gateway might
	has(false, testNode(2))
}
