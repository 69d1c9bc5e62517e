package service

import (
	"net/http"
	"net/http/httptest"
	"testing"

	"gatemesh/node/api"
)

// The handler of the HTTPS port has all operations; it answers any other path under the pattern "/".
func TestEveryOperationIsServed(t *testing.T) {
	mux := api.RemoteHandler(new(Service), nil, nil).(*http.ServeMux)
	for _, op := range api.All {
		if _, pattern := mux.Handler(httptest.NewRequest(op.Method, op.Path, nil)); pattern != op.String() {
			t.Errorf("nothing serves %s: add it to routes.go", op)
		}
	}
}
