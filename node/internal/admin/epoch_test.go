package admin

import (
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"gatemesh/internal/fault"
)

// The cluster renews its keys while a handler runs. Nothing that the handler writes afterwards reaches the caller.
func TestResponseIsWithheldAfterARenewal(t *testing.T) {
	for _, c := range []struct {
		name       string
		before     string // what the handler writes before the renewal
		wantStatus int
	}{
		{name: "before the response", wantStatus: http.StatusServiceUnavailable},
		{name: "during the response", before: "old data", wantStatus: http.StatusOK},
	} {
		t.Run(c.name, func(t *testing.T) {
			var renewed error
			pin := func(ctx context.Context) (context.Context, func() error) {
				return ctx, func() error { return renewed }
			}
			handler := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
				if c.before != "" {
					_, _ = io.WriteString(w, c.before)
				}
				renewed = fault.Errorf(fault.Unavailable, "", "renewed")
				w.Header().Set("Set-Cookie", "new key")
				_, _ = io.WriteString(w, "new key")
			})
			w := httptest.NewRecorder()
			pinEpoch(handler, pin).ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/", nil))

			if w.Code != c.wantStatus {
				t.Errorf("status = %d, want %d", w.Code, c.wantStatus)
			}
			body := w.Body.String()
			if !strings.HasPrefix(body, c.before) {
				t.Errorf("body = %q, want it to begin with %q", body, c.before)
			}
			if strings.Contains(body, "new key") {
				t.Errorf("body = %q, want it without the new key", body)
			}
			if cookie := w.Result().Header.Get("Set-Cookie"); cookie != "" {
				t.Errorf("Set-Cookie = %q, want none", cookie)
			}
		})
	}
}
