package admin

import (
	"bytes"
	"cmp"
	"context"
	"net/netip"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"filippo.io/age"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/node/api"
	"gatemesh/node/api/agefile"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/vpntest"
)

func TestRestoreDevice(t *testing.T) {
	t.Parallel()
	ctx := context.Background()
	remove := func(f *nodetest.Fleet, name string) {
		if err := f.Last().API().Fleet.RemoveDevice(ctx, name); err != nil {
			f.T.Fatal(err)
		}
		time.Sleep(time.Second)
	}
	nodetest.WithLongFleet(t, "its file works again", 2, 1, func(f *nodetest.Fleet) {
		d := f.Devices[0]
		if remove(f, d.Name); d.Ping(nodetest.Inner, time.Second) {
			f.T.Fatal("a removed device is served")
		}
		nodetest.Must(f.Gateways[0].API().Fleet.RestoreDevice(ctx, d.ID))
		f.Wait("the device is back", time.Minute, func() bool { return d.Ping(nodetest.Inner, time.Second) })
	})
	nodetest.WithFleet(t, "it is what it was", 2, 0, func(f *nodetest.Fleet) {
		a, b, off, psk, mtu := f.Gateways[0], f.Last(), false, nodetest.NewPublicKey(), 1300
		nodetest.Must(b.API().ConfigFile.ApplyConfig(ctx, api.ConfigApply{Config: api.Config{Devices: []api.ConfigDevice{{
			Name: "router", Key: nodetest.NewPublicKey(), Enabled: &off, PresharedKey: &psk, Networks: nodetest.BranchNetworks(netip.MustParsePrefix("192.168.7.0/24")),
			Addresses: []string{"100.64.7.7"}, Details: api.Details{Note: new("branch"), Expires: new("2040-01-01T00:00:00Z")},
		}}}}))
		file := nodetest.Must(b.API().Fleet.RenewDeviceFile(ctx, "router", api.FileOptions{MTU: &mtu}))
		was := nodetest.Must(b.API().Fleet.ShowDevice(ctx, "router"))
		remove(f, "router")
		nodetest.Must(b.API().Fleet.RestoreDevice(ctx, "router"))
		time.Sleep(time.Second)
		if is := nodetest.Must(a.API().Fleet.ShowDevice(ctx, "router")); !reflect.DeepEqual(is, was) || len(is.Networks) != 1 || is.Enabled {
			f.T.Errorf("is %+v, was %+v", is, was)
		}
		if is := nodetest.Must(a.API().Fleet.RenewDeviceFile(ctx, "router", api.FileOptions{})); is.Text != file.Text || is.PresharedKey != psk {
			f.T.Errorf("is\n%s\nwas\n%s", is.Text, file.Text)
		}
	})
}

func TestDrainAnother(t *testing.T) {
	t.Parallel()
	ctx := cluster.WithActor(context.Background(), cluster.Actor{Name: "ann", Source: "password from 192.0.2.7"})
	nodetest.WithLongFleet(t, "in turn, without a pause", 2, 4, func(f *nodetest.Fleet) {
		for i := range 4 {
			g := f.Gateways[i%2]
			if out, err := g.API().Gateways.Drain(ctx, api.Drain{}); err != nil || out.Left != 0 {
				f.T.Fatalf("drain %d: %+v, %v", i+1, out, err)
			}
			time.Sleep(2*time.Second + time.Duration(i)*50*time.Millisecond) // at any time between two heartbeats
			nodetest.Must(g.API().Gateways.Drain(ctx, api.Drain{Undo: true}))
			time.Sleep(20 * time.Millisecond) // as long as a command takes to start
		}
	})
	nodetest.WithFleet(t, "and undo it", 2, 4, func(f *nodetest.Fleet) {
		a, b := f.Gateways[0], f.Last()
		had := len(nodetest.ServedBy(f.T, f.Devices, b, a, b))
		if out, err := a.API().Gateways.Drain(ctx, api.Drain{Gateway: "b"}); err != nil || had == 0 || out.Moved != had || out.Left != 0 {
			f.T.Errorf("%+v, %v; it had %d", out, err, had)
		}
		time.Sleep(time.Second)
		if _, err := b.API().Gateways.Drain(ctx, api.Drain{Gateway: "a"}); !nodetest.Refused(err, "gateway a: no other gateway can take") {
			f.T.Errorf("the last one: %v", err)
		}
		nodetest.Must(a.API().Gateways.Drain(ctx, api.Drain{Gateway: "b", Undo: true}))
		if s := nodetest.Must(b.Status(ctx)); !s.Ready {
			f.T.Errorf("%+v", s)
		}
		time.Sleep(time.Second)
		var logged []string
		for _, r := range nodetest.Must(a.API().Audit.ListAudit(ctx, api.AuditQuery{})) {
			if r.Actor == "ann" && r.Source == "password from 192.0.2.7" && strings.HasPrefix(r.Object, "gateway b ") {
				logged = append(logged, r.Action)
			}
		}
		if slices.Sort(logged); !slices.Equal(logged, []string{"drain", "undrain"}) {
			f.T.Errorf("audit log: %q", logged)
		}
		b.Kill()
		if _, err := a.API().Gateways.Drain(ctx, api.Drain{Gateway: "b"}); !nodetest.Refused(err, "gateway b is not connected") {
			f.T.Errorf("a dead one: %v", err)
		}
	})
	nodetest.WithLongFleet(t, "it goes on alone", 3, 6, func(f *nodetest.Fleet) {
		a, b, c := f.Gateways[0], f.Gateways[1], f.Last()
		f.Net.Latency(20*time.Millisecond, 0)
		short, cancel := context.WithTimeout(ctx, 30*time.Millisecond)
		defer cancel()
		if _, err := a.API().Gateways.Drain(short, api.Drain{Gateway: "c"}); err == nil {
			f.T.Fatal("the caller has not gone before the result")
		}
		a.Kill()
		f.Wait("all devices are at b", time.Minute, func() bool {
			return !slices.ContainsFunc(f.Devices, func(d *nodetest.Device) bool {
				return !d.Ping(nodetest.Inner, time.Second) || d.At(f.T, b, c) != b
			})
		})
	})
}

func TestEncryptedBackup(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "made and restored", 1, 0, func(f *nodetest.Fleet) {
		ctx, a, other := context.Background(), f.Last(), nodetest.Alone(f.World, 9, "other")
		f.Enrol(a, "phone")
		var made, plain, foreign bytes.Buffer
		if err := a.API().Backup.EncryptedBackup(ctx, api.Passphrase{}, &made); !nodetest.Refused(err, "passphrase is empty") || made.Len() > 0 {
			f.T.Errorf("without a passphrase: %v", err)
		}
		if err := a.API().Backup.EncryptedBackup(ctx, api.Passphrase{Passphrase: "right"}, &made); err != nil {
			f.T.Fatal(err)
		}
		if err := a.API().Backup.Backup(ctx, &plain); err != nil {
			f.T.Fatal(err)
		}
		if err := other.API().Backup.Backup(ctx, &foreign); err != nil {
			f.T.Fatal(err)
		}
		quick := nodetest.Must(agefile.PassphraseRecipient("right"))
		encrypt := func(plain []byte, to age.Recipient) []byte {
			var b bytes.Buffer
			w := nodetest.Must(age.Encrypt(&b, to))
			nodetest.Must(w.Write(plain))
			return nodetest.Must(&b, w.Close()).Bytes()
		}
		good := encrypt(plain.Bytes(), quick)
		for want, q := range map[string]api.EncryptedRestore{
			"wrong passphrase":         {File: good, Passphrase: "wrong"},
			"is not a backup":          {File: []byte("PrivateKey = secret\n")},
			"or it is damaged":         {File: good[:len(good)-1]},
			"encrypted for recipients": {File: encrypt(plain.Bytes(), nodetest.Must(age.GenerateHybridIdentity()).Recipient())},
			"too much memory":          {File: bytes.Replace(good, []byte(" 10\n"), []byte(" 19\n"), 1)},
			"backup is from cluster":   {File: encrypt(foreign.Bytes(), quick)},
			"backup":                   {File: encrypt([]byte("a letter"), quick)},
		} {
			q.Passphrase = cmp.Or(q.Passphrase, "right")
			if _, err := a.API().Backup.RestoreEncrypted(ctx, q); !nodetest.Refused(err, want) || strings.Contains(err.Error(), "secret") {
				f.T.Errorf("got %v, want %q", err, want)
			}
		}
		for restores, q := range []api.EncryptedRestore{{File: good, DryRun: true}, {File: made.Bytes()}} {
			q.Passphrase = "right"
			out, err := a.API().Backup.RestoreEncrypted(cluster.WithActor(ctx, cluster.Actor{Name: "ann"}), q)
			logged := slices.DeleteFunc(nodetest.Must(a.API().Audit.ListAudit(ctx, api.AuditQuery{})), func(r api.AuditRecord) bool { return r.Action != "restore" })
			if err != nil || out.Devices != 1 || len(logged) != restores {
				f.T.Errorf("dry run %t: %+v, %v; logged %+v", q.DryRun, out, err, logged)
			}
		}
	})
}

func TestNewFilesHavePresharedKeys(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "one, many and rekeyed", 2, 0, func(f *nodetest.Fleet) {
		ctx, a := f.T.Context(), f.Last()
		seen := map[string]bool{"": true}
		connects := func(i int, private [32]byte, e api.FileContents, text string) {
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
		if renewed := nodetest.Must(a.API().Fleet.RenewDeviceFile(ctx, "laptop", api.FileOptions{})); renewed.PresharedKey != added.PresharedKey {
			f.T.Error("a renewed file has another preshared key")
		}

		private, public := vpntest.NewKey()
		rekeyed := nodetest.Must(a.API().Fleet.RekeyDevice(ctx, "laptop", api.NewKey{PublicKey: model.KeyString(public)}))
		connects(2, private, rekeyed, rekeyed.Text)

		for _, none := range []bool{true, false} {
			_, public = vpntest.NewKey()
			if nodetest.Must(a.API().Fleet.RekeyDevice(ctx, "laptop", api.NewKey{PublicKey: model.KeyString(public), NoPresharedKey: none})).PresharedKey != "" {
				f.T.Error("a device whose client takes no preshared key gets one")
			}
		}

		private, public = vpntest.NewKey()
		batch := api.DeviceBatch{Devices: []api.BatchDevice{{Name: "till", PublicKey: model.KeyString(public)}}, Texts: true}
		plan := nodetest.Must(a.API().Fleet.PlanDevices(ctx, batch))
		if err := a.API().Fleet.AddDevices(ctx, plan.Batch); err != nil {
			f.T.Fatal(err)
		}
		connects(3, private, plan.FileContents(0), plan.Texts[0])
	})
}

func TestClusterKeysAreNoDeviceKeys(t *testing.T) {
	t.Parallel()
	nodetest.WithAnna(t, func(t *testing.T, _ *nodetest.World, g, _ *nodetest.Gateway, anna api.NewLogin) {
		ctx := t.Context()
		file := nodetest.Must(g.API().Fleet.AddDevice(ctx, api.NewDevice{Name: "first", PublicKey: nodetest.NewPublicKey()}))
		for _, key := range []string{file.PublicKey, file.Backups[0].PublicKey} {
			config := api.Config{Devices: []api.ConfigDevice{{Name: "filed", Key: key}}}
			for what, err := range map[string]error{
				"add":   nodetest.ErrorOf(g.API().Fleet.AddDevice(ctx, api.NewDevice{Name: "second", PublicKey: key})),
				"own":   nodetest.ErrorOf(g.API().Fleet.AddOwnDevice(api.WithCaller(ctx, anna.Caller), api.NewOwnDevice{Name: "pc", PublicKey: key})),
				"rekey": nodetest.ErrorOf(g.API().Fleet.RekeyDevice(ctx, "first", api.NewKey{PublicKey: key})),
				"batch": nodetest.ErrorOf(g.API().Fleet.PlanDevices(ctx, api.DeviceBatch{Devices: []api.BatchDevice{{Name: "many", PublicKey: key}}})),
				"file":  nodetest.ErrorOf(g.API().ConfigFile.ApplyConfig(ctx, api.ConfigApply{Merge: true, Config: config})),
			} {
				if !nodetest.Refused(err, "belongs to the cluster") {
					t.Errorf("%s: %v", what, err)
				}
			}
		}
	})
}
