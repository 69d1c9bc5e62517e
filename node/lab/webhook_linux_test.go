//go:build lab

package lab_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/labtest"
)

// solveLimit ends the wait for the end of alerts. A check must be in order for a minute, and is read every 30 s.
const solveLimit = 150 * time.Second

// webhookMessage is the body of a request.
type webhookMessage struct {
	Sender, Status string
	Alerts         []api.ClusterAlert
}

// webhook records the alerts of a cluster.
type webhook struct {
	t   *testing.T
	lab *labtest.Lab

	mu       sync.Mutex // guards messages
	messages []webhookMessage
}

// newWebhook starts a server on the internet, and makes it a receiver of a gateway's cluster. It turns off the rule for busy
// processors, which depends on the machine that runs the lab.
func newWebhook(t *testing.T, lab *labtest.Lab, g *labtest.Gateway) *webhook {
	w, host := &webhook{t: t, lab: lab}, lab.Node("webhook", labtest.Internet, labtest.MaxGateways)
	at, url := netip.AddrPortFrom(host.Addr, 80), filepath.Join(t.TempDir(), "url")
	listener, err := host.Listen(at)
	if err == nil {
		err = os.WriteFile(url, fmt.Appendf(nil, "http://%s/", at), 0o600)
	}
	if err != nil {
		t.Fatal(err)
	}
	server := &http.Server{Handler: w, ReadHeaderTimeout: time.Minute}
	var serving sync.WaitGroup
	serving.Go(func() { _ = server.Serve(listener) })
	t.Cleanup(func() { _ = server.Close(); serving.Wait() })
	g.CLI("alert", "rule", "set", "cpu", "--off")
	g.CLI("alert", "receiver", "add", "webhook", "webhook", "--url", "file:"+url)
	return w
}

func (w *webhook) ServeHTTP(_ http.ResponseWriter, r *http.Request) {
	var m webhookMessage
	if json.NewDecoder(r.Body).Decode(&m) != nil {
		return // the connection was cut, and the sender tries again
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.messages = append(w.messages, m)
	for _, a := range m.Alerts {
		w.t.Logf("%s   %s sends %s %s %s: %s", clock(), m.Sender, m.Status, a.ID, a.Rule, a.Text)
	}
}

// alerts returns each alert once, as its last message had it.
func (w *webhook) alerts() (all []api.ClusterAlert) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, m := range w.messages {
		for _, a := range m.Alerts {
			all = append(slices.DeleteFunc(all, func(b api.ClusterAlert) bool { return b.ID == a.ID }), a)
		}
	}
	return all
}

// unsolved returns the alerts that fire, for the webhook or for one of the gateways.
func (w *webhook) unsolved(gws []*labtest.Gateway) (texts []string) {
	for _, a := range w.alerts() {
		if a.Solved == nil {
			texts = append(texts, fmt.Sprintf("webhook: %s %s", a.ID, a.Text))
		}
	}
	for _, g := range gws {
		var firing []api.ClusterAlert
		g.JSON(&firing, "alert", "list")
		for _, a := range firing {
			texts = append(texts, fmt.Sprintf("%s: %s %s", g.Name, a.ID, a.Text))
		}
	}
	return texts
}

// waitSolved fails the test unless all alerts end.
func (w *webhook) waitSolved(gws []*labtest.Gateway) {
	open := w.unsolved(gws)
	for end := time.Now().Add(solveLimit); len(open) > 0 && time.Now().Before(end); open = w.unsolved(gws) {
		w.lab.Observe(2 * time.Second)
	}
	w.lab.Must(len(open) == 0, "all %d alerts are solved: %q", len(w.alerts()), open)
}
