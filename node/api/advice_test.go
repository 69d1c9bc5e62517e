package api

import (
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
)

func TestFlagAdvice(t *testing.T) {
	for hint, advised := range map[string]bool{
		"start the gateway with --open-firewall, or accept the packets": true,
		"restart a and b with that --virtual-address":                   true,
		"start that gateway as root with --dataplane tun":               true,
		"start it with an empty --data directory":                       false,
		"start another gateway, or run `gatemesh drain --undo`":         false,
		"start another gateway; or add --force":                         false,
		"give the certificate with --cert":                              false,
	} {
		if got := FlagAdvice("advice").AddTo(hint); (got == hint+" (advice)") != advised || FlagAdvice("").AddTo(hint) != hint {
			t.Errorf("%q became %q", hint, got)
		}
	}
}

type advising struct{}

func (advising) FlagAdvice() FlagAdvice { return "advice" }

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
