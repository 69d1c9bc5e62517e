package admin

import (
	"context"
	"encoding/json"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/internal/service"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/vpntest"
)

// lossy is a service that never saves the answer to a request, as after a crash between the write and the answer.
type lossy struct{ *service.Service }

func (lossy) CacheAnswer(context.Context, api.Request, []byte) error { return nil }

// A repeated request succeeds, although the first one has already done what it asks for.
func TestRepeatedRequests(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 900)
		a := w.Gateway(1, "a")
		a.Start()
		w.WaitReady(10*time.Second, a)
		for _, name := range []string{"one", "two", "three"} {
			w.Enrol(a, name)
		}
		h := api.Handler(lossy{a.Service}, slog.New(slog.DiscardHandler))
		ask := func(key, method, path, body string) (int, string) {
			r := httptest.NewRequest(method, path, strings.NewReader(body))
			r.Header.Set(api.IdempotencyHeader, key)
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
	*service.Service
	saved *strings.Builder
}

func (s spying) CacheAnswer(ctx context.Context, r api.Request, answer []byte) error {
	s.saved.Write(answer)
	return s.Service.CacheAnswer(ctx, r, answer)
}

func TestPresharedKeysAreNotSavedInAnswers(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 901)
		a := w.Gateway(1, "a")
		a.Start()
		w.WaitReady(10*time.Second, a)
		var saved strings.Builder
		h := api.Handler(spying{a.Service, &saved}, slog.New(slog.DiscardHandler))
		for _, path := range []string{"/v1/devices", "/v1/devices/one/rekey"} {
			_, public := vpntest.NewKey()
			body := `{"public_key":"` + cluster.KeyString(public) + `"}`
			if path == "/v1/devices" {
				body = `{"name":"one",` + body[1:]
			}
			var answers [2]api.Enrolment
			for i := range answers {
				r, answer := httptest.NewRequest(http.MethodPost, path, strings.NewReader(body)), httptest.NewRecorder()
				r.Header.Set(api.IdempotencyHeader, "k")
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
