//go:build unix

package bench

import (
	"io"
	"path/filepath"
	"strings"
	"testing"
)

func TestStartRetriesOnlyForTakenPort(t *testing.T) {
	const gateway = `if mkdir "$0" 2>/dev/null; then echo "gatemesh: UDP port :1 is not free: address already in use"
		elif mkdir "$0/2" 2>/dev/null; then echo "gatemesh: second start"; else echo "gatemesh: third start"; fi >&2`
	setup := Setup{Command: []string{"sh", "-c", gateway, filepath.Join(t.TempDir(), "started")}, Gateways: 1}
	_, err := Start(t.Context(), setup, NewProgress(io.Discard, 0))
	if err == nil || !strings.Contains(err.Error(), "second start") {
		t.Errorf("Start = %v, want the error of the second start", err)
	}
}
