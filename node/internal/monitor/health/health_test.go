package health

import (
	"cmp"
	"context"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

var noLog = slog.New(slog.DiscardHandler)

type gateway struct {
	stuck, diskFull bool
	role, reason    string
}

func (g gateway) Live(context.Context) bool    { return !g.stuck }
func (g gateway) State() (role, reason string) { return cmp.Or(g.role, "active"), g.reason }
func (g gateway) Components(context.Context) []Component {
	return []Component{Check("disk", g.diskFull, "full")}
}

func TestRoutes(t *testing.T) {
	var (
		well    = gateway{}
		standby = gateway{role: "standby"}
		full    = gateway{diskFull: true}
		drained = gateway{role: "draining", reason: "told to"}
		hung    = gateway{stuck: true}
	)
	for _, c := range []struct {
		g    gateway
		path string
		code int
		body string
	}{
		{full, "/livez", 200, "ok"},
		{hung, "/livez", 503, stuck},
		{standby, "/readyz", 200, "ok"},
		{full, "/readyz", 200, "ok"},
		{drained, "/readyz", 503, "draining: told to"},
		{hung, "/readyz", 503, "unavailable: " + stuck},
		{drained, "/readyz?json", 503, `{"ok":false,"role":"draining","reason":"told to"}`},
		{drained, "/healthz", 200, "ok"},
		{well, "/healthz?verbose", 200, "[+]loops ok\n[+]disk ok\nhealthz check passed"},
		{full, "/healthz", 503, "[+]loops ok\n[-]disk failed: full\nhealthz check failed"},
		{full, "/healthz?exclude=disk", 200, "ok"},
		{full, "/healthz?json&exclude=loops", 503, `{"ok":false,"components":[{"name":"disk","ok":false,"problem":"full"}]}`},
		{well, "/role", 200, "active"},
		{hung, "/role", 503, "unavailable"},
		{standby, "/role", 503, "standby"},
		{standby, "/role?is=active,standby", 200, "standby"},
		{well, "/role?is=standby", 503, "active"},
		{well, "/role?is=master", 400, "there is no such role; use active, standby, draining, starting, stopping, silenced, unavailable"},
	} {
		mux := http.NewServeMux()
		for pattern, h := range Routes(c.g) {
			mux.Handle(pattern, h)
		}
		for _, method := range []string{http.MethodGet, http.MethodHead} {
			w := httptest.NewRecorder()
			mux.ServeHTTP(w, httptest.NewRequest(method, c.path, nil))
			if w.Code != c.code || w.Body.String() != c.body+"\n" {
				t.Errorf("%s %s of %+v: %d %q, want %d %q", method, c.path, c.g, w.Code, w.Body, c.code, c.body)
			}
		}
	}
}

// All callers share one ping of the gateway's loops. Once the loops count as stuck, callers get that answer at once.
func TestLiveness(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := NewLiveness(noLog)
		want := func(when string, live bool, took time.Duration) {
			t.Helper()
			begin := time.Now()
			if got := l.Live(t.Context()); got != live || time.Since(begin) != took {
				t.Errorf("%s: Live = %t after %v, want %t after %v", when, got, time.Since(begin), live, took)
			}
		}
		want("while it joins", true, 0)

		var pings atomic.Int32
		moves := make(chan struct{})
		l.Watch(func() { pings.Add(1); <-moves })
		time.AfterFunc(stuckAfter/2, func() { moves <- struct{}{} })
		var crowd sync.WaitGroup
		for range 100 {
			crowd.Go(func() { want("busy", true, stuckAfter/2) })
		}
		crowd.Wait()
		want("asked again", true, 0)

		time.Sleep(time.Hour)
		want("stuck", false, stuckAfter)
		time.Sleep(time.Hour)
		want("still stuck", false, 0)
		if n := pings.Load(); n != 2 {
			t.Errorf("the loops were pinged %d times, want 2", n)
		}
		close(moves)
		synctest.Wait()
		want("it moves again", true, 0)
	})
}
