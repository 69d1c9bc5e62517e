package rpc

import (
	"errors"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"gatemesh/internal/fault"
)

func TestOlderGatewayGetsAHint(t *testing.T) {
	for path, body := range map[string]string{"/v1/next-command": "", "/v1/devices": `{"next_field":1}`} {
		answer := httptest.NewRecorder()
		Handler(newThreeUsers(), slog.New(slog.DiscardHandler)).ServeHTTP(answer, httptest.NewRequest(http.MethodPost, path, strings.NewReader(body)))
		_, err := NewClient("socket").accept(answer.Result(), nil)
		if e, ok := errors.AsType[*fault.Error](err); !ok || e.Hint != olderGateway {
			t.Errorf("%s: %#v", path, err)
		}
	}
}
