package bench

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"maps"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"gatemesh/internal/fault"
	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
)

// fakeGateway stores devices, and fails at moments that a test cannot hit with a real gateway. With each batch it also
// stores the device "stranger", which looks like a device of the run and must not be removed.
type fakeGateway struct {
	adding   func() // is called before a batch is stored
	removing func() // is called instead of a removal, which is still acknowledged; nil: the device is removed
	draining func(undo bool) (ok bool)

	mu      sync.Mutex
	devices map[string]api.Device
}

func (g *fakeGateway) listen(t *testing.T) (socket string) {
	mux := http.NewServeMux()
	handle := func(pattern string, f func(*http.Request, api.DeviceBatch) any) {
		mux.HandleFunc(pattern, func(w http.ResponseWriter, r *http.Request) {
			var b api.DeviceBatch
			_ = json.NewDecoder(r.Body).Decode(&b) // other requests have no batch
			if r.URL.Path == "/v1/batch" {
				g.adding()
			}
			g.mu.Lock()
			defer g.mu.Unlock()
			_ = json.NewEncoder(w).Encode(f(r, b))
		})
	}
	handle("GET /v1/status", func(*http.Request, api.DeviceBatch) any { return api.Status{Gateway: "gwa", Pool: "10.0.0.0/8"} })
	handle("GET /v1/gateways", func(*http.Request, api.DeviceBatch) any {
		return []api.Gateway{{Name: "gwa", State: api.Alive, Serving: true, Capacity: MaxDevices}}
	})
	handle("GET /v1/sync", func(*http.Request, api.DeviceBatch) any { return api.Sync{} })
	handle("GET /v1/devices", func(*http.Request, api.DeviceBatch) any { return slices.Collect(maps.Values(g.devices)) })
	handle("POST /v1/batch/plan", func(_ *http.Request, b api.DeviceBatch) any {
		return api.DevicePlan{Batch: b, Backups: make([][]api.BackupGateway, len(b.Devices))}
	})
	handle("POST /v1/batch", func(_ *http.Request, b api.DeviceBatch) any {
		for _, d := range b.Devices {
			g.devices[d.PublicKey] = api.Device{Name: d.Name, ID: d.PublicKey, Details: api.Details{Tags: []string{api.BenchmarkTag}}}
		}
		g.devices["stranger"] = api.Device{Name: b.Devices[0].Name + "0000", ID: "stranger", Details: api.Details{Tags: []string{api.BenchmarkTag}}}
		return nil
	})
	handle("DELETE /v1/devices/{id}", func(r *http.Request, _ api.DeviceBatch) any {
		if g.removing != nil {
			g.removing()
		} else {
			delete(g.devices, r.PathValue("id"))
		}
		return nil
	})
	mux.HandleFunc("POST /v1/drain", func(w http.ResponseWriter, r *http.Request) {
		var d api.Drain
		_ = json.NewDecoder(r.Body).Decode(&d)
		if !g.draining(d.Undo) {
			w.WriteHeader(http.StatusBadGateway)
		}
		_ = json.NewEncoder(w).Encode(api.Drained{})
	})
	dir, err := os.MkdirTemp("", "gm") // a unix socket's path is short
	if err != nil {
		t.Fatal(err)
	}
	socket = filepath.Join(dir, "s")
	l, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	server := &http.Server{Handler: mux}
	go server.Serve(l)
	t.Cleanup(func() { _, _ = server.Close(), os.RemoveAll(dir) })
	return socket
}

// run runs a benchmark against the gateway, and returns the IDs of the devices that are left afterwards.
func (g *fakeGateway) run(ctx context.Context, t *testing.T, devices int) (left []string, err error) {
	g.devices = map[string]api.Device{}
	socket := g.listen(t)
	c, err := Reach(ctx, func(string) (*rpc.Client, error) { return rpc.NewClient(socket), nil }, false)
	if err != nil {
		t.Fatal(err)
	}
	_, err = Run(ctx, c, Config{Kind: Connect, Devices: devices, Command: "gatemesh", Progress: NewProgress(io.Discard, 0)})
	g.mu.Lock()
	defer g.mu.Unlock()
	return slices.Collect(maps.Keys(g.devices)), err
}

// wantCleanInterrupt fails unless a run has ended as interrupted, and has removed exactly its own devices.
func wantCleanInterrupt(t *testing.T, left []string, err error) {
	t.Helper()
	if !errors.Is(err, errInterrupted) {
		t.Errorf("Run = %v, want %v", err, errInterrupted)
	}
	if !slices.Equal(left, []string{"stranger"}) {
		t.Errorf("Run leaves %d devices, want only the stranger", len(left))
	}
}

// An interrupted run waits for the batch that it has sent, removes that batch, and sends no other.
func TestInterruptWhileAdding(t *testing.T) {
	ctx, interrupt := context.WithCancel(t.Context())
	batches := 0
	stored := make(chan struct{})
	g := &fakeGateway{adding: func() {
		batches++
		interrupt()
		time.Sleep(300 * time.Millisecond) // long enough for a run that does not wait to find nothing to remove
		close(stored)
	}}
	left, err := g.run(ctx, t, perBatch+1)
	<-stored
	wantCleanInterrupt(t, left, err)
	if batches != 1 {
		t.Errorf("Run has sent %d batches, want 1", batches)
	}
}

func TestLostRemovalIsRepeated(t *testing.T) {
	ctx, interrupt := context.WithCancel(t.Context())
	g := &fakeGateway{adding: interrupt}
	g.removing = func() { g.removing = nil }
	left, err := g.run(ctx, t, 3)
	wantCleanInterrupt(t, left, err)
}

// A run gives up on a gateway that acknowledges removals and keeps listing the devices.
func TestRemovalsThatNeverHoldEnd(t *testing.T) {
	defer func(was time.Duration) { retryFor = was }(retryFor)
	retryFor = retryGap
	ctx, interrupt := context.WithCancel(t.Context())
	g := &fakeGateway{adding: interrupt, removing: func() {}}
	if _, err := g.run(ctx, t, 3); !errors.Is(err, errListed) {
		t.Errorf("Run = %v, want %v", err, errListed)
	}
}

// The interrupted drain fails as soon as the first undo arrives. The next undo fails at both servers, and must be repeated.
func TestInterruptedDrain(t *testing.T) {
	ctx, interrupt := context.WithCancel(t.Context())
	var drains, undos atomic.Int32
	undone := make(chan struct{})
	socket := (&fakeGateway{draining: func(undo bool) bool {
		if !undo {
			drains.Add(1)
			interrupt()
			<-undone
			return false
		}
		n := undos.Add(1)
		if n == 1 {
			close(undone)
		}
		return n != 2 && n != 3
	}}).listen(t)
	c := &Cluster{servers: make([]server, 2), dial: func(string) (*rpc.Client, error) { return rpc.NewClient(socket), nil }}
	r := &run{Config: Config{Progress: NewProgress(io.Discard, 0)}, cluster: c, api: c.newCaller()}
	defer r.api.close()
	_, _ = r.askDrain(ctx, api.Gateway{})
	if err := r.undrain(t.Context(), api.Gateway{}, nil); err != nil {
		t.Errorf("undrain: %v", err)
	}
	if got := drains.Load(); got != 1 {
		t.Errorf("the gateway got %d requests to drain, want 1", got)
	}
	if got := undos.Load(); got != 4 {
		t.Errorf("the gateway got %d requests to undo the drain, want 4", got)
	}
}

func TestUnansweredBatchIsReported(t *testing.T) {
	g := &fakeGateway{adding: func() { panic(http.ErrAbortHandler) }}
	_, err := g.run(t.Context(), t, 3)
	e, ok := errors.AsType[*fault.Error](err)
	if !ok {
		t.Fatalf("Run = %#v, want a *fault.Error", err)
	}
	if want := "gwa stopped responding"; !strings.Contains(e.Message, want) {
		t.Errorf("Run = %q, want %q in it", e.Message, want)
	}
	if want := "bench clean bench-"; !strings.Contains(e.Hint, want) {
		t.Errorf("the hint is %q, want %q in it", e.Hint, want)
	}
}
