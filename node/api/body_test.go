package api

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
)

// HTTP/2 resets a stream whose body is unread, and curl then drops the answer to a request that was carried out.
func TestNeedlessBodyIsRead(t *testing.T) {
	body := strings.NewReader("{}")
	err := readBody(httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/", body), maxBody, new(None))
	if err != nil || body.Len() > 0 {
		t.Errorf("%d bytes are unread; error: %v", body.Len(), err)
	}
}
