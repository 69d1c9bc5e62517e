package admin

import (
	"strings"
	"testing"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/vpntest"
)

func TestNewFilesHavePresharedKeys(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "one, many and rekeyed", 2, 0, func(f *nodetest.Fleet) {
		ctx, a := f.T.Context(), f.Last()
		seen := map[string]bool{"": true}
		connects := func(i int, private [32]byte, e api.Enrolment, text string) {
			f.T.Helper()
			if n := strings.Count(text, "\nPresharedKey = "+e.PresharedKey+"\n"); seen[e.PresharedKey] || n < 2 || n != strings.Count(text, "[Peer]") {
				f.T.Errorf("no new preshared key for each peer:\n%s", text)
			}
			seen[e.PresharedKey] = true
			time.Sleep(100 * time.Millisecond)
			f.RepliesWithin(time.Second, f.Connect(i, private, e, f.Gateways[0]))
		}
		private, added := f.Enrol(a, "laptop")
		connects(1, private, added, added.Text)
		if renewed := nodetest.Must(a.RenewDeviceFile(ctx, "laptop", api.FileOptions{})); renewed.PresharedKey != added.PresharedKey {
			f.T.Error("a renewed file has another preshared key")
		}

		private, public := vpntest.NewKey()
		rekeyed := nodetest.Must(a.RekeyDevice(ctx, "laptop", api.NewKey{PublicKey: cluster.KeyString(public)}))
		connects(2, private, rekeyed, rekeyed.Text)

		for _, none := range []bool{true, false} {
			_, public = vpntest.NewKey()
			if nodetest.Must(a.RekeyDevice(ctx, "laptop", api.NewKey{PublicKey: cluster.KeyString(public), NoPresharedKey: none})).PresharedKey != "" {
				f.T.Error("a device whose client takes no preshared key gets one")
			}
		}

		private, public = vpntest.NewKey()
		batch := api.DeviceBatch{Devices: []api.BatchDevice{{Name: "till", PublicKey: cluster.KeyString(public)}}, Texts: true}
		plan := nodetest.Must(a.PlanDevices(ctx, batch))
		if err := a.AddDevices(ctx, plan.Batch); err != nil {
			f.T.Fatal(err)
		}
		connects(3, private, plan.Enrolment(0), plan.Texts[0])
	})
}
