package devices

import (
	"net/netip"
	"testing"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
)

func TestEvidenceOfRenewedFile(t *testing.T) {
	a, b := gateway.ID{1}, gateway.ID{2}
	oldKey, newKey := model.Key{1}, model.Key{2}
	virtual := netip.MustParseAddr("192.0.2.100")
	earlier := model.DeviceFile{
		ClusterKey: oldKey, KeyInUse: oldKey, Endpoint: "192.0.2.1:51820", Backups: []model.BackupGateway{{Node: a}},
	}
	addBackup := func(f *model.DeviceFile) { f.Backups = []model.BackupGateway{{Node: a}, {Node: b}} }
	addRoute := func(f *model.DeviceFile) { f.Issued.AllowedIPs = "10.7.0.0/24" }
	toVirtual := func(f *model.DeviceFile) { f.Endpoint, f.Backups = "192.0.2.100:51820", nil }
	for _, tt := range []struct {
		name  string
		renew func(*model.DeviceFile)
		seen  fileEvidence
		want  bool
	}{
		{"a restart with the old backups", addBackup, fileEvidence{mappings: []gateway.ID{a}, reconnected: true}, false},
		{"a new backup is reached", addBackup, fileEvidence{mappings: []gateway.ID{b}}, true},
		{"a new route, and no restart", addRoute, fileEvidence{mappings: []gateway.ID{a}}, false},
		{"a new route, and a restart", addRoute, fileEvidence{reconnected: true}, true},
		{"a restart with the old endpoint", toVirtual, fileEvidence{virtual: virtual, reconnected: true}, false},
		{"the virtual address is used", toVirtual, fileEvidence{virtual: virtual, sendsTo: virtual}, true},
		{"a restart with the old key", func(f *model.DeviceFile) { f.ClusterKey = newKey }, fileEvidence{reconnected: true}, false},
		{"the new key is used", func(f *model.DeviceFile) { f.ClusterKey, f.KeyInUse = newKey, newKey }, fileEvidence{}, true},
	} {
		f := earlier
		f.Earlier = &earlier
		tt.renew(&f)
		if got := tt.seen.shows(&f); got != tt.want {
			t.Errorf("%s: shows() = %t, want %t", tt.name, got, tt.want)
		}
	}
}
