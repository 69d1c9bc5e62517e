package service_test

import (
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster/model"
	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
	"gatemesh/node/internal/service"
	"gatemesh/vpn/vpntest"
)

func TestFileAsText(t *testing.T) {
	withService(t, func(t *testing.T, s *testService) {
		ctx := t.Context()
		batch := api.DeviceBatch{Devices: []api.BatchDevice{{Name: "laptop", PublicKey: newPublicKey()}}, Texts: true}
		plan := must(s.Fleet.PlanDevices(ctx, batch))
		added := must(s.Fleet.AddDevice(ctx, api.NewDevice{Name: "laptop", PublicKey: batch.Devices[0].PublicKey}))
		renewed := must(s.Fleet.RenewDeviceFile(ctx, "laptop", api.FileOptions{}))
		rekeyed := must(s.Fleet.RekeyDevice(ctx, "laptop", api.NewKey{PublicKey: newPublicKey()}))
		want := "[Interface]\nPrivateKey = " + api.KeyPlaceholder + "\nAddress = " + added.Device.Addresses[0] + "/32"
		samePSK := strings.NewReplacer(plan.FileContents(0).PresharedKey, added.PresharedKey, rekeyed.PresharedKey, added.PresharedKey)
		for _, text := range []string{samePSK.Replace(plan.Texts[0]), renewed.Text, samePSK.Replace(rekeyed.Text)} {
			if text != added.Text || !strings.Contains(text, want) {
				t.Errorf("got\n%s\nwant\n%s", text, added.Text)
			}
		}
		name := "other"
		if _, err := s.Fleet.ChangeDevice(ctx, "laptop", api.DeviceChange{Name: &name, Details: api.Details{Expires: new("x")}}); err == nil {
			t.Error("a malformed detail was taken")
		}
		if d, err := s.Fleet.ChangeDevice(ctx, "laptop", api.DeviceChange{Details: api.Details{Note: new("Ann's")}}); *d.Note != "Ann's" {
			t.Errorf("%+v, %v", d, err)
		}
	})
}

// A refusal would have its command delete the files of devices that the other one goes on to add.
func TestBatchTwiceAtOnce(t *testing.T) {
	withService(t, func(t *testing.T, s *testService) {
		var b api.DeviceBatch
		for i := range 400 {
			_, key := vpntest.NewKey()
			b.Devices = append(b.Devices, api.BatchDevice{Name: fmt.Sprint("d", i), PublicKey: model.KeyString(key)})
		}
		plan, err := s.Fleet.PlanDevices(t.Context(), b)
		if err != nil {
			t.Fatal(err)
		}
		var both errgroup.Group
		for range 2 {
			both.Go(func() error { return s.Fleet.AddDevices(t.Context(), plan.Batch) })
		}
		if err := both.Wait(); err != nil {
			t.Error(err)
		}
	})
}

func TestKeywordsAreNoNames(t *testing.T) {
	withService(t, func(t *testing.T, s *testService) {
		ctx := api.WithCaller(t.Context(), api.Caller{Origin: "https://a"})
		key := enrolKeyOf(ctx, s, api.NewEnrolKey{Uses: 9})
		must(s.Fleet.AddDevice(ctx, api.NewDevice{Name: "plain", PublicKey: newPublicKey()}))
		for _, name := range []string{"any", "devices", "gateways", "internet", "10.99.0.5"} {
			config := api.Config{Devices: []api.ConfigDevice{{Name: name, Key: newPublicKey()}}}
			for what, err := range map[string]error{
				"add":    errorOf(s.Fleet.AddDevice(ctx, api.NewDevice{Name: name, PublicKey: newPublicKey()})),
				"rename": errorOf(s.Fleet.ChangeDevice(ctx, "plain", api.DeviceChange{Name: &name})),
				"batch":  errorOf(s.Fleet.PlanDevices(ctx, api.DeviceBatch{Devices: []api.BatchDevice{{Name: name, PublicKey: newPublicKey()}}})),
				"file":   errorOf(s.ConfigFile.ApplyConfig(ctx, api.ConfigApply{Merge: true, Config: config})),
				"invite": errorOf(s.Enrolment.CreateInvitation(ctx, api.NewInvitation{Device: name})),
			} {
				if !refused(err, "another meaning in rules") {
					t.Errorf("%s %s: %v", what, name, err)
				}
			}
			if d := enrolAs(t, s, key, name); d.Name == name {
				t.Errorf("a device has enrolled as %s", name)
			}
		}
	})
}

// lossy is a service that never saves the answer to a request, as after a crash between the write and the answer.
type lossy struct{ *service.API }

func (lossy) CacheAnswer(context.Context, rpc.Request, []byte) error { return nil }

// A repeated request succeeds, although the first one has already done what it asks for.
func TestRepeatedRequests(t *testing.T) {
	withService(t, func(t *testing.T, s *testService) {
		for _, name := range []string{"one", "two", "three"} {
			s.add(name)
		}
		h := rpc.Handler(lossy{s.API}, slog.New(slog.DiscardHandler))
		ask := func(key, method, path, body string) (int, string) {
			r := httptest.NewRequest(method, path, strings.NewReader(body))
			r.Header.Set(rpc.IdempotencyHeader, key)
			answer := httptest.NewRecorder()
			h.ServeHTTP(answer, r)
			return answer.Code, answer.Body.String()
		}
		const key = "d9DSRxsOYkVXUDKHpTjbwSo0RXIRRHBp+Nsrcu9hpGM="
		for _, c := range []struct{ method, path, body string }{
			{http.MethodDelete, "/v1/devices/one", ""},
			{http.MethodPatch, "/v1/devices/two", `{"name":"four","enabled":false}`},
			{http.MethodPost, "/v1/devices/three/rekey", `{"public_key":"` + key + `"}`},
		} {
			first, want := ask("k", c.method, c.path, c.body)
			second, got := ask("k", c.method, c.path, c.body)
			if first != http.StatusOK || second != http.StatusOK || got != want {
				t.Errorf("%s %s: %d %s, then %d %s", c.method, c.path, first, want, second, got)
			}
		}
		if code, _ := ask("another", http.MethodDelete, "/v1/devices/one", ""); code != http.StatusNotFound {
			t.Errorf("another request to remove what is gone: %d", code)
		}
	})
}

// spying is a service that notes the answers that it saves.
type spying struct {
	*service.API
	saved *strings.Builder
}

func (s spying) CacheAnswer(ctx context.Context, r rpc.Request, answer []byte) error {
	s.saved.Write(answer)
	return s.API.CacheAnswer(ctx, r, answer)
}

func TestPresharedKeysAreNotSavedInAnswers(t *testing.T) {
	withService(t, func(t *testing.T, s *testService) {
		var saved strings.Builder
		h := rpc.Handler(spying{s.API, &saved}, slog.New(slog.DiscardHandler))
		for _, path := range []string{"/v1/devices", "/v1/devices/one/rekey"} {
			_, public := vpntest.NewKey()
			body := `{"public_key":"` + model.KeyString(public) + `"}`
			if path == "/v1/devices" {
				body = `{"name":"one",` + body[1:]
			}
			var answers [2]api.FileContents
			for i := range answers {
				r, answer := httptest.NewRequest(http.MethodPost, path, strings.NewReader(body)), httptest.NewRecorder()
				r.Header.Set(rpc.IdempotencyHeader, "k")
				h.ServeHTTP(answer, r)
				if err := json.Unmarshal(answer.Body.Bytes(), &answers[i]); err != nil || answer.Code != http.StatusOK {
					t.Fatalf("%s: %d %s", path, answer.Code, answer.Body)
				}
			}
			if answers[0].Text != answers[1].Text {
				t.Errorf("%s: the repeated request gets another file", path)
			}
			if strings.Contains(saved.String(), answers[0].PresharedKey) {
				t.Errorf("%s: the preshared key is saved, or there is none", path)
			}
		}
	})
}

func TestRestoreDeviceRefusals(t *testing.T) {
	withService(t, func(t *testing.T, s *testService) {
		ctx := t.Context()
		remove := func(name string) {
			noError(t, s.Fleet.RemoveDevice(ctx, name))
			time.Sleep(time.Second)
		}
		isRefused := func(part string) {
			if _, err := s.Fleet.RestoreDevice(ctx, "phone"); !refused(err, part) {
				t.Errorf("got %v, want %q", err, part)
			}
		}
		e := s.add("phone")
		remove("phone")
		other := api.ConfigApply{Config: api.Config{Devices: []api.ConfigDevice{{Name: "phone", Key: newPublicKey(), Addresses: e.Device.Addresses}}}}
		must(s.ConfigFile.ApplyConfig(ctx, other))
		isRefused("has its name")
		other.Config.Devices[0].Name = "tablet"
		must(s.ConfigFile.ApplyConfig(ctx, other))
		isRefused("belongs to another device")
		remove("tablet")
		must(s.Fleet.RestoreDevice(ctx, "phone"))
		isRefused("no removed device is called")
	})
}
