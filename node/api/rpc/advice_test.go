package rpc

import (
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"gatemesh/internal/fault"
	"gatemesh/node/api"
)

type advising struct{}

func (advising) FlagAdvice() api.FlagAdvice { return api.FlagAdvice{"--admin": "advice"} }

func (advising) Routes(r *Router) {
	r.add(api.ShowStatus.Operation, func(http.ResponseWriter, *http.Request) error {
		return fault.Errorf(fault.Unavailable, "start it with --admin :7443", "no page")
	})
}

func TestErrorsGetFlagAdvice(t *testing.T) {
	w := httptest.NewRecorder()
	Handler(advising{}, slog.New(slog.DiscardHandler)).ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/v1/status", nil))
	if !strings.Contains(w.Body.String(), `"start it with --admin :7443 (advice)"`) {
		t.Error(w.Body)
	}
}
