package node_test

import (
	"bytes"
	"cmp"
	"context"
	"encoding/base64"
	"net/netip"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"filippo.io/age"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/api/agefile"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/vpntest"
)

func newPublicKey() string {
	_, public := vpntest.NewKey()
	return base64.StdEncoding.EncodeToString(public[:])
}

// succeeds returns a value that came without an error.
func succeeds[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// errorOf returns the error of a call that has two results.
func errorOf[T any](_ T, err error) error { return err }

func TestFileAsText(t *testing.T) {
	t.Parallel()
	withFleet(t, "one and many", 1, 0, func(f *fleet) {
		ctx, a := context.Background(), f.last()
		batch := api.DeviceBatch{Devices: []api.BatchDevice{{Name: "laptop", PublicKey: newPublicKey()}}, Texts: true}
		plan := succeeds(a.PlanDevices(ctx, batch))
		added := succeeds(a.AddDevice(ctx, api.NewDevice{Name: "laptop", PublicKey: batch.Devices[0].PublicKey}))
		renewed := succeeds(a.RenewDeviceFile(ctx, "laptop", api.FileOptions{}))
		rekeyed := succeeds(a.RekeyDevice(ctx, "laptop", api.NewKey{PublicKey: newPublicKey()}))
		want := "[Interface]\nPrivateKey = " + api.KeyPlaceholder + "\nAddress = " + added.Device.Addresses[0] + "/32"
		samePSK := strings.NewReplacer(plan.Enrolment(0).PresharedKey, added.PresharedKey, rekeyed.PresharedKey, added.PresharedKey)
		for _, text := range []string{samePSK.Replace(plan.Texts[0]), renewed.Text, samePSK.Replace(rekeyed.Text)} {
			if text != added.Text || !strings.Contains(text, want) {
				f.t.Errorf("got\n%s\nwant\n%s", text, added.Text)
			}
		}
		name := "other"
		if _, err := a.ChangeDevice(ctx, "laptop", api.DeviceChange{Name: &name, Details: api.Details{Expires: new("x")}}); err == nil {
			f.t.Error("a malformed detail was taken")
		}
		if d, err := a.ChangeDevice(ctx, "laptop", api.DeviceChange{Details: api.Details{Note: new("Ann's")}}); *d.Note != "Ann's" {
			f.t.Errorf("%+v, %v", d, err)
		}
	})
}

func TestRestoreDevice(t *testing.T) {
	t.Parallel()
	ctx := context.Background()
	remove := func(f *fleet, name string) {
		if err := f.last().RemoveDevice(ctx, name); err != nil {
			f.t.Fatal(err)
		}
		time.Sleep(time.Second)
	}
	withFleet(t, "its file works again", 2, 1, func(f *fleet) {
		d := f.devices[0]
		if remove(f, d.Name); d.Ping(nodetest.Inner, time.Second) {
			f.t.Fatal("a removed device is served")
		}
		succeeds(f.gateways[0].RestoreDevice(ctx, d.ID))
		f.Wait("the device is back", time.Minute, func() bool { return d.Ping(nodetest.Inner, time.Second) })
	})
	withFleet(t, "it is what it was", 2, 0, func(f *fleet) {
		a, b, off, psk, mtu := f.gateways[0], f.last(), false, newPublicKey(), 1300
		succeeds(b.ApplyConfig(ctx, api.ConfigApply{Config: api.Config{Devices: []api.ConfigDevice{{
			Name: "router", Key: newPublicKey(), Enabled: &off, PresharedKey: &psk, Networks: branchNetworks(netip.MustParsePrefix("192.168.7.0/24")),
			Addresses: []string{"100.64.7.7"}, Details: api.Details{Note: new("branch"), Expires: new("2040-01-01T00:00:00Z")},
		}}}}))
		file := succeeds(b.RenewDeviceFile(ctx, "router", api.FileOptions{MTU: &mtu}))
		was := succeeds(b.ShowDevice(ctx, "router"))
		remove(f, "router")
		succeeds(b.RestoreDevice(ctx, "router"))
		time.Sleep(time.Second)
		if is := succeeds(a.ShowDevice(ctx, "router")); !reflect.DeepEqual(is, was) || len(is.Networks) != 1 || is.Enabled {
			f.t.Errorf("is %+v, was %+v", is, was)
		}
		if is := succeeds(a.RenewDeviceFile(ctx, "router", api.FileOptions{})); is.Text != file.Text || is.PresharedKey != psk {
			f.t.Errorf("is\n%s\nwas\n%s", is.Text, file.Text)
		}
	})
	withFleet(t, "refusals", 1, 0, func(f *fleet) {
		a := f.last()
		isRefused := func(part string) {
			if _, err := a.RestoreDevice(ctx, "phone"); !refused(err, part) {
				f.t.Errorf("got %v, want %q", err, part)
			}
		}
		_, e := f.Enrol(a, "phone")
		remove(f, "phone")
		other := api.ConfigApply{Config: api.Config{Devices: []api.ConfigDevice{{Name: "phone", Key: newPublicKey(), Addresses: e.Device.Addresses}}}}
		succeeds(a.ApplyConfig(ctx, other))
		isRefused("has its name")
		other.Config.Devices[0].Name = "tablet"
		succeeds(a.ApplyConfig(ctx, other))
		isRefused("belongs to another device")
		remove(f, "tablet")
		succeeds(a.RestoreDevice(ctx, "phone"))
		isRefused("no removed device is called")
	})
}

func TestDrainAnother(t *testing.T) {
	t.Parallel()
	ctx := cluster.WithActor(context.Background(), cluster.Actor{Name: "ann", Source: "password from 192.0.2.7"})
	withFleet(t, "in turn, without a pause", 2, 4, func(f *fleet) {
		for i := range 4 {
			g := f.gateways[i%2]
			if out, err := g.Drain(ctx, api.Drain{}); err != nil || out.Left != 0 {
				f.t.Fatalf("drain %d: %+v, %v", i+1, out, err)
			}
			time.Sleep(2*time.Second + time.Duration(i)*50*time.Millisecond) // at any time between two heartbeats
			succeeds(g.Drain(ctx, api.Drain{Undo: true}))
			time.Sleep(20 * time.Millisecond) // as long as a command takes to start
		}
	})
	withFleet(t, "and undo it", 2, 4, func(f *fleet) {
		a, b := f.gateways[0], f.last()
		had := len(those(f.t, f.devices, b, a, b))
		if out, err := a.Drain(ctx, api.Drain{Gateway: "b"}); err != nil || had == 0 || out.Moved != had || out.Left != 0 {
			f.t.Errorf("%+v, %v; it had %d", out, err, had)
		}
		time.Sleep(time.Second)
		if _, err := b.Drain(ctx, api.Drain{Gateway: "a"}); !refused(err, "gateway a: no other gateway can take") {
			f.t.Errorf("the last one: %v", err)
		}
		succeeds(a.Drain(ctx, api.Drain{Gateway: "b", Undo: true}))
		if s := succeeds(b.Status(ctx)); !s.Ready {
			f.t.Errorf("%+v", s)
		}
		time.Sleep(time.Second)
		var logged []string
		for _, r := range succeeds(a.ListAudit(ctx, api.AuditQuery{})) {
			if r.Actor == "ann" && r.Source == "password from 192.0.2.7" && strings.HasPrefix(r.Object, "gateway b ") {
				logged = append(logged, r.Action)
			}
		}
		if slices.Sort(logged); !slices.Equal(logged, []string{"drain", "undrain"}) {
			f.t.Errorf("audit log: %q", logged)
		}
		b.Kill()
		if _, err := a.Drain(ctx, api.Drain{Gateway: "b"}); !refused(err, "gateway b is not connected") {
			f.t.Errorf("a dead one: %v", err)
		}
	})
	withFleet(t, "it goes on alone", 3, 6, func(f *fleet) {
		a, b, c := f.gateways[0], f.gateways[1], f.last()
		f.Net.Latency(20*time.Millisecond, 0)
		short, cancel := context.WithTimeout(ctx, 30*time.Millisecond)
		defer cancel()
		if _, err := a.Drain(short, api.Drain{Gateway: "c"}); err == nil {
			f.t.Fatal("the caller has not gone before the result")
		}
		a.Kill()
		f.Wait("all devices are at b", time.Minute, func() bool {
			return !slices.ContainsFunc(f.devices, func(d *nodetest.Device) bool {
				return !d.Ping(nodetest.Inner, time.Second) || d.At(f.t, b, c) != b
			})
		})
	})
}

func TestEncryptedBackup(t *testing.T) {
	t.Parallel()
	withFleet(t, "made and restored", 1, 0, func(f *fleet) {
		ctx, a, other := context.Background(), f.last(), alone(f.World, 9, "other")
		f.Enrol(a, "phone")
		var made, plain, foreign bytes.Buffer
		if err := a.EncryptedBackup(ctx, api.Passphrase{}, &made); !refused(err, "passphrase is empty") || made.Len() > 0 {
			f.t.Errorf("without a passphrase: %v", err)
		}
		if err := cmp.Or(a.EncryptedBackup(ctx, api.Passphrase{Passphrase: "right"}, &made), a.Backup(ctx, &plain), other.Backup(ctx, &foreign)); err != nil {
			f.t.Fatal(err)
		}
		quick := succeeds(agefile.PassphraseRecipient("right"))
		encrypt := func(plain []byte, to age.Recipient) []byte {
			var b bytes.Buffer
			w := succeeds(age.Encrypt(&b, to))
			succeeds(w.Write(plain))
			return succeeds(&b, w.Close()).Bytes()
		}
		good := encrypt(plain.Bytes(), quick)
		for want, q := range map[string]api.EncryptedRestore{
			"wrong passphrase":         {File: good, Passphrase: "wrong"},
			"is not a backup":          {File: []byte("PrivateKey = secret\n")},
			"or it is damaged":         {File: good[:len(good)-1]},
			"encrypted for recipients": {File: encrypt(plain.Bytes(), succeeds(age.GenerateHybridIdentity()).Recipient())},
			"too much memory":          {File: bytes.Replace(good, []byte(" 10\n"), []byte(" 19\n"), 1)},
			"backup is from cluster":   {File: encrypt(foreign.Bytes(), quick)},
			"backup":                   {File: encrypt([]byte("a letter"), quick)},
		} {
			q.Passphrase = cmp.Or(q.Passphrase, "right")
			if _, err := a.RestoreEncrypted(ctx, q); !refused(err, want) || strings.Contains(err.Error(), "secret") {
				f.t.Errorf("got %v, want %q", err, want)
			}
		}
		for restores, q := range []api.EncryptedRestore{{File: good, DryRun: true}, {File: made.Bytes()}} {
			q.Passphrase = "right"
			out, err := a.RestoreEncrypted(cluster.WithActor(ctx, cluster.Actor{Name: "ann"}), q)
			logged := slices.DeleteFunc(succeeds(a.ListAudit(ctx, api.AuditQuery{})), func(r api.AuditRecord) bool { return r.Action != "restore" })
			if err != nil || out.Devices != 1 || len(logged) != restores {
				f.t.Errorf("dry run %t: %+v, %v; logged %+v", q.DryRun, out, err, logged)
			}
		}
	})
}
