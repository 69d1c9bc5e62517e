package session

import (
	"bytes"
	"context"
	"testing"
	"testing/synctest"

	"gatemesh/internal/gateway"
	"gatemesh/mesh"
)

// failingCaller counts calls, and fails each.
type failingCaller struct {
	calls int
	err   error
}

func (c *failingCaller) Call(context.Context, gateway.ID, string, []byte) ([]byte, error) {
	c.calls++
	return nil, c.err
}

// After an error the successor may have the export. Together with mesh's TestCallIsHandledAtMostOnce, this test shows
// that an export arrives at most once.
func TestExportIsSentOnce(t *testing.T) {
	failures := []error{mesh.ErrNotLinked, mesh.ErrBusy, context.DeadlineExceeded, &mesh.RemoteError{}}
	synctest.Test(t, func(t *testing.T) {
		for _, failure := range failures {
			c := &failingCaller{err: failure}
			export := []byte{1, 2, 3}
			request := transferRequest{Exports: [][]byte{export}}
			if _, err := requestTransfer(t.Context(), c, gateway.ID{2}, request); err == nil {
				t.Errorf("after %q, requestTransfer returns no error", failure)
			}
			if c.calls != 1 {
				t.Errorf("after %q, requestTransfer has made %d calls, want 1", failure, c.calls)
			}
			if !bytes.Equal(export, make([]byte, len(export))) {
				t.Errorf("after %q, the export is not erased, and could be sent again", failure)
			}
		}
	})
}
