package diagnostics

import (
	"archive/zip"
	"bytes"
	"compress/gzip"
	"context"
	"io"
	"testing"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/node/api"
)

// The profile of another gateway arrives unchanged, and only on request.
func TestCPUProfile(t *testing.T) {
	defer func(was time.Duration) { profileTime = was }(profileTime)
	profileTime = time.Millisecond
	other := collector(readKnown)
	call := func(ctx context.Context, q Request) ([]byte, error) { return other.Handle(ctx, gateway.ID{1}, q) }
	for _, q := range []api.DiagnosticsQuery{{}, {CPUProfile: true}} {
		a, err := collector(readKnown).Collect(t.Context(), []Gateway{{"other", call}}, q)
		if err != nil {
			t.Fatalf("Collect(%+v): %v", q, err)
		}
		z, err := zip.NewReader(bytes.NewReader(a.Zip), int64(len(a.Zip)))
		if err != nil {
			t.Fatal(err)
		}
		f, err := z.Open(top + "other/cpu.pprof")
		if has := err == nil; has != q.CPUProfile {
			t.Fatalf("Collect(%+v) has a profile: %v, want %v\n%s", q, has, q.CPUProfile, a.Listing())
		}
		if !q.CPUProfile {
			continue
		}
		r, err := gzip.NewReader(f)
		if err != nil {
			t.Fatalf("unpack the profile: %v", err)
		}
		if b, err := io.ReadAll(r); err != nil || !bytes.Contains(b, []byte("nanoseconds")) {
			t.Errorf("the profile is %q, %v, want one with the unit nanoseconds", b, err)
		}
	}
}
