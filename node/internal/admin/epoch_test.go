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

func TestResponseIsWithheldAfterARenewal(t *testing.T) {
	for _, before := range []string{"", "old data"} {
		var changed error
		pin := func(ctx context.Context) (context.Context, func() error) { return ctx, func() error { return changed } }
		w := httptest.NewRecorder()
		pinEpoch(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			if before != "" {
				_, _ = io.WriteString(w, before)
			}
			changed = fault.Errorf(fault.Unavailable, "", "renewed")
			w.Header().Set("Set-Cookie", "new key")
			_, _ = io.WriteString(w, "new key")
		}), pin).ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/", nil))
		got := w.Body.String() + w.Result().Header.Get("Set-Cookie")
		if strings.Contains(got, "new key") || !strings.HasPrefix(got, before) || (w.Code == http.StatusServiceUnavailable) != (before == "") {
			t.Errorf("after %q: %d %s", before, w.Code, got)
		}
	}
}
