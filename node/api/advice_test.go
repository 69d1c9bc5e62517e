package api

import (
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
)

func TestFlagAdvice(t *testing.T) {
	advice := FlagAdvice{"--admin": "lasting", "--open-firewall": "lasting", "--forget-eviction": "once"}
	for hint, added := range map[string]string{
		"start the gateway with --open-firewall, or accept the packets": " (lasting)",
		"the gateway needs --open-firewall=false":                       " (lasting)",
		"run `gatemesh doctor`; or give --admin and --open-firewall":    " (lasting)",
		"use --forget-eviction or --admin":                              " (once) (lasting)",
		"run `gatemesh other --admin`":                                  "",
		"give --admin-cert, or add --force":                             "",
	} {
		if got := advice.AddTo(hint); got != hint+added || advice.AddTo(got) != got || FlagAdvice(nil).AddTo(hint) != hint {
			t.Errorf("%q became %q", hint, got)
		}
	}
}

type advising struct{}

func (advising) FlagAdvice() FlagAdvice { return FlagAdvice{"--admin": "advice"} }

func (advising) Routes(r *Router) {
	r.add(ShowStatus.Operation, func(http.ResponseWriter, *http.Request) error {
		return Errorf(Unavailable, "start it with --admin :7443", "no page")
	})
}

func TestErrorsGetFlagAdvice(t *testing.T) {
	w := httptest.NewRecorder()
	Handler(advising{}, slog.New(slog.DiscardHandler)).ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/v1/status", nil))
	if !strings.Contains(w.Body.String(), `"start it with --admin :7443 (advice)"`) {
		t.Error(w.Body)
	}
}
