package members

import (
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/nodetest"
)

// Gateway c is cut off while b disables a device and adds another, and then stops. The keys are replaced at c.
func TestRenewalAtAGatewayThatWasCutOff(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w, ctx := nodetest.New(t, 42), t.Context()
		a, b, c := nodetest.Three(t, w)
		w.Enrol(a, "stolen")
		time.Sleep(10 * time.Second)
		w.Split(nodetest.Addrs(a.Addr, b.Addr), nodetest.Addrs(c.Addr))
		offline := []string{strings.Repeat("01", 32)}
		for kind, r := range map[string]api.Rotation{api.KeyAll: {}, api.KeySigning: {OfflineKeys: offline}} {
			for _, x := range []struct {
				skip []string
				want string
			}{{nil, "(2): a, b"}, {[]string{"b"}, "(1): a"}} {
				r.Skip = x.skip
				_, draft := c.API().Trust.DraftEpoch(ctx, "", api.EpochChange{Keys: kind, OfflineKeys: r.OfflineKeys, Skip: r.Skip})
				_, rotate := c.API().Trust.RotateKey(ctx, kind, r)
				for _, err := range []error{draft, rotate} {
					if err == nil || !strings.HasSuffix(err.Error(), "not in sync with these members "+x.want) {
						t.Fatalf("%s without %v: %v", kind, x.skip, err)
					}
				}
			}
		}
		nodetest.Must(b.API().Fleet.ChangeDevice(ctx, "stolen", api.DeviceChange{Enabled: new(false)}))
		w.Enrol(b, "fresh")
		time.Sleep(time.Second)
		b.Stop()
		review := nodetest.Must(c.API().Trust.RotateKey(ctx, api.KeyAll, api.Rotation{Skip: []string{"a", "b"}})).Review
		if !slices.Equal(review.NotInSync, []string{"a", "b"}) {
			t.Errorf("not in sync: %v", review.NotInSync)
		}
		w.Unsplit(nodetest.Addrs(a.Addr, b.Addr), nodetest.Addrs(c.Addr))
		isCritical := func() bool {
			return slices.ContainsFunc(nodetest.Must(c.Status(ctx)).Problems, func(p api.Check) bool {
				return p.Name == "revocation-dropped" && strings.HasSuffix(p.Text, "(1): device stolen")
			})
		}
		w.Wait("the dropped revocation is a problem", time.Minute, isCritical)
		for _, x := range nodetest.Must(c.API().Conflicts.ListConflicts(ctx)) {
			nodetest.Must(c.API().Conflicts.ResolveConflict(ctx, x.ID, api.Resolution{Take: api.TakeOther}))
		}
		w.Wait("the problem ends", time.Minute, func() bool { return !isCritical() })
		time.Sleep(time.Second)
		var devices []string
		for _, d := range nodetest.Must(a.API().Fleet.ListDevices(ctx)) {
			if d.Enabled {
				devices = append(devices, d.Name)
			}
		}
		if !slices.Equal(devices, []string{"fresh"}) {
			t.Errorf("enabled: %v", devices)
		}
	})
}

// An eviction names the members that are not in sync, and does not wait for them.
func TestEvictionWaitsForNoMember(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w, ctx := nodetest.New(t, 43), t.Context()
		a, b, c := nodetest.Three(t, w)
		w.Enrol(b, "laptop")
		if review := nodetest.Must(a.API().Trust.RotateKey(ctx, api.KeyAll, api.Rotation{})).Review; len(review.NotInSync) > 0 {
			t.Errorf("not in sync, although connected: %v", review.NotInSync)
		}
		time.Sleep(10 * time.Second)
		b.Stop()
		time.Sleep(10 * time.Second)
		begin := time.Now()
		e := nodetest.Must(a.API().Trust.EvictGateway(ctx, c.Name, api.EvictOptions{}))
		if took := time.Since(begin); !slices.Equal(e.NotInSync, []string{"b"}) || took > time.Second {
			t.Errorf("not in sync: %v, after %v of the fake clock", e.NotInSync, took)
		}
	})
}
