package rpc

import (
	"errors"
	"net/http"
	"testing"

	"gatemesh/internal/fault"
)

// An unknown path or field means that the client is newer than the gateway.
func TestOlderGatewayGetsAHint(t *testing.T) {
	for path, body := range map[string]string{"/v1/next-command": "", "/v1/devices": `{"next_field":1}`} {
		answer := serve(newThreeUsers(), http.MethodPost, path, body)
		_, err := NewClient("socket").accept(answer.Result(), nil)
		if e, ok := errors.AsType[*fault.Error](err); !ok || e.Hint != olderGateway {
			t.Errorf("POST %s returns %#v, want the hint %q", path, err, olderGateway)
		}
	}
}
