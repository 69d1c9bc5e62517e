package rpc

import (
	"net/http"
	"strings"
	"testing"

	"gatemesh/internal/fault"
	"gatemesh/node/api"
)

// advising is a Service that has advice for a flag, and whose status fails with a hint about that flag.
type advising struct{}

func (advising) FlagAdvice() api.FlagAdvice { return api.FlagAdvice{"--admin": "advice"} }

func (advising) Routes(r *Router) {
	r.add(api.ShowStatus.Operation, func(http.ResponseWriter, *http.Request) error {
		return fault.Errorf(fault.Unavailable, "start it with --admin :7443", "no page")
	})
}

func TestErrorsGetFlagAdvice(t *testing.T) {
	w := serve(advising{}, http.MethodGet, "/v1/status", "")
	if want := `"start it with --admin :7443 (advice)"`; !strings.Contains(w.Body.String(), want) {
		t.Errorf("GET /v1/status returns %s, want the hint %s", w.Body, want)
	}
}
