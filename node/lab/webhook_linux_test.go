//go:build lab

package lab_test

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/lab/labtest"
)

// resolveLimit ends the wait for the end of alerts. A check must be in order for a minute, and is read every 30 s.
const resolveLimit = 150 * time.Second

// Two gateways that raise the same alert may disagree on when its problem began, by at most this.
const (
	gatewaySkew = 5 * time.Second
	checkSkew   = 30*time.Second + gatewaySkew
)

// fromCheck reports whether an alert comes from a check, which is read every 30 s, and not from an event of the mesh.
func fromCheck(a api.ClusterAlert) bool {
	return a.Rule != "gateway-down" && a.Rule != "gateway-cut-off"
}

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

// newWebhook starts a server on the internet, and makes it a receiver of a gateway's cluster. It turns off the rules for busy
// processors and for disk space, which depend on the machine that runs the lab.
func newWebhook(t *testing.T, lab *labtest.Lab, g *labtest.Gateway) *webhook {
	w := &webhook{t: t, lab: lab}
	host := lab.Node("webhook", labtest.Internet, labtest.MaxGateways)
	at := netip.AddrPortFrom(host.Addr, 80)
	listener, err := host.Listen(at)
	if err != nil {
		t.Fatal(err)
	}
	url := filepath.Join(t.TempDir(), "url")
	if err := os.WriteFile(url, fmt.Appendf(nil, "http://%s/", at), 0o600); err != nil {
		t.Fatal(err)
	}
	server := &http.Server{Handler: w, ReadHeaderTimeout: time.Minute}
	var serving sync.WaitGroup
	serving.Go(func() { _ = server.Serve(listener) })
	t.Cleanup(func() {
		_ = server.Close()
		serving.Wait()
	})
	g.CLI("alert", "rule", "set", "cpu", "--off")
	g.CLI("alert", "rule", "set", "disk-low", "--off")
	g.CLI("alert", "receiver", "add", "webhook", "webhook", "--url", "file:"+url)
	return w
}

func (w *webhook) ServeHTTP(reply http.ResponseWriter, r *http.Request) {
	body, err := io.ReadAll(r.Body)
	if err != nil { // the connection was cut, and the sender tries again
		reply.WriteHeader(http.StatusBadRequest)
		return
	}
	var m webhookMessage
	if err := json.Unmarshal(body, &m); err != nil {
		w.t.Errorf("the webhook cannot decode %q: %v", body, err)
		reply.WriteHeader(http.StatusBadRequest)
		return
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.messages = append(w.messages, m)
	for _, a := range m.Alerts {
		w.t.Logf("%s   %s sends %s %s %s: %s", clock(), m.Sender, m.Status, a.ID, a.Rule, a.Text)
	}
}

// received returns the alerts of all messages, in the order of arrival.
func (w *webhook) received() (all []api.ClusterAlert) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, m := range w.messages {
		all = append(all, m.Alerts...)
	}
	return all
}

// alerts returns each alert once, as its last message had it.
func (w *webhook) alerts() (all []api.ClusterAlert) {
	for _, a := range w.received() {
		all = append(slices.DeleteFunc(all, func(b api.ClusterAlert) bool { return b.ID == a.ID }), a)
	}
	return all
}

// reused returns the IDs that have stood for problems that began at different times.
func (w *webhook) reused() (texts []string) {
	first := map[string]time.Time{}
	for _, a := range w.received() {
		skew := gatewaySkew
		if fromCheck(a) {
			skew = checkSkew
		}
		if since, known := first[a.ID]; !known {
			first[a.ID] = a.Since
		} else if a.Since.Sub(since).Abs() > skew {
			texts = append(texts, fmt.Sprintf("%s %s since %v and %v", a.ID, a.Rule, since, a.Since))
		}
	}
	return texts
}

// unresolved returns the alerts that fire, for the webhook or for one of the gateways.
func (w *webhook) unresolved(gws []*labtest.Gateway) (texts []string) {
	for _, a := range w.alerts() {
		if a.Resolved == nil {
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

// waitResolved fails the test unless all alerts end, and each ID has stood for one problem.
func (w *webhook) waitResolved(gws []*labtest.Gateway) {
	open := w.unresolved(gws)
	for end := time.Now().Add(resolveLimit); len(open) > 0 && time.Now().Before(end); open = w.unresolved(gws) {
		w.lab.Observe(2 * time.Second)
	}
	w.lab.Must(len(open) == 0, "all %d alerts are resolved: %q", len(w.alerts()), open)
	reused := w.reused()
	w.lab.Must(len(reused) == 0, "no ID is used again: %q", reused)
}
