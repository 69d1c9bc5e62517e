package rpc

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"gatemesh/node/api"
)

// HTTP/2 resets a stream whose body is unread, and curl then drops the answer to a request that was carried out.
func TestNeedlessBodyIsRead(t *testing.T) {
	body := strings.NewReader("{}")
	err := readBody(httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/", body), api.DefaultMaxBody, new(api.None))
	if err != nil {
		t.Fatalf("readBody: %v", err)
	}
	if body.Len() > 0 {
		t.Errorf("readBody leaves %d bytes unread, want none", body.Len())
	}
}

// The path of a value in a decoding error includes the keys of maps, which the caller chooses.
func TestMapKeyInErrorIsBounded(t *testing.T) {
	body := strings.NewReader(`{"` + strings.Repeat("k", 1000) + `":1}`)
	err := readBody(httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/", body), api.DefaultMaxBody, new(map[string]string))
	if err == nil || len(err.Error()) > 200 {
		t.Errorf("readBody = %v, want a short error", err)
	}
}

func TestMalformedBase64IsNamed(t *testing.T) {
	err := readBody(httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/", strings.NewReader(`"!"`)), api.DefaultMaxBody, new([]byte))
	if err == nil || !strings.Contains(err.Error(), "base64") {
		t.Errorf("readBody = %v, want an error about base64", err)
	}
}
