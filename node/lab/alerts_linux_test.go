//go:build lab

package lab_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"mime/quotedprintable"
	"net/http"
	"net/mail"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/emersion/go-smtp"

	"gatemesh/node/lab/labtest"
)

// delivered is a message that a receiver has got.
type delivered struct {
	id, status, gateway string
	at                  time.Time
}

// listeners are a mail server, a webhook and a syslog server.
type listeners struct {
	mu  sync.Mutex
	got map[string][]delivered // by kind
}

var (
	downInText   = regexp.MustCompile(`gateway (\S+) is down`)
	syslogFields = regexp.MustCompile(`^<\d+>1 \S+ \S+ gatemesh .* alert=(\w+) status=(\w+)`)
)

func (l *listeners) add(kind, id, status, text string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if m := downInText.FindStringSubmatch(text); m != nil {
		l.got[kind] = append(l.got[kind], delivered{id, status, m[1], time.Now()})
	}
}

// since returns what a receiver has heard of a gateway after some time.
func (l *listeners) since(at time.Time, kind, status, gateway string) (all []delivered) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, h := range l.got[kind] {
		if h.at.After(at) && h.status == status && h.gateway == gateway {
			all = append(all, h)
		}
	}
	return all
}

func (*listeners) Reset()                               {}
func (*listeners) Logout() error                        { return nil }
func (*listeners) Mail(string, *smtp.MailOptions) error { return nil }
func (*listeners) Rcpt(string, *smtp.RcptOptions) error { return nil }

func (l *listeners) Data(r io.Reader) error {
	m, err := mail.ReadMessage(r)
	if err != nil {
		return err
	}
	body, err := io.ReadAll(quotedprintable.NewReader(m.Body))
	id, status, _ := strings.Cut(m.Header.Get("X-Gatemesh-Alert"), " ")
	l.add("email", id, status, string(body))
	return err
}

func (l *listeners) ServeHTTP(_ http.ResponseWriter, r *http.Request) {
	var m struct{ ID, Status, Text string }
	if json.NewDecoder(r.Body).Decode(&m) == nil {
		l.add("webhook", m.ID, m.Status, m.Text)
	}
}

// listenForAlerts starts the servers on a node, and makes them the receivers of a gateway's cluster.
func listenForAlerts(t *testing.T, n *labtest.Node, g *labtest.Gateway) *listeners {
	l := &listeners{got: map[string][]delivered{}}
	at := func(port uint16) netip.AddrPort { return netip.AddrPortFrom(n.LAN, port) }
	mails, err1 := n.Listen(at(25))
	hooks, err2 := n.Listen(at(80))
	logs := n.ListenUDP(at(514))
	url := filepath.Join(t.TempDir(), "url")
	err3 := os.WriteFile(url, fmt.Appendf(nil, "http://%s/hook", at(80)), 0o600)
	if err := errors.Join(err1, err2, err3); err != nil {
		t.Fatal(err)
	}
	mailServer := smtp.NewServer(smtp.BackendFunc(func(*smtp.Conn) (smtp.Session, error) { return l, nil }))
	webServer := &http.Server{Handler: l, ReadHeaderTimeout: time.Minute}
	var servers sync.WaitGroup
	t.Cleanup(func() {
		_ = mailServer.Close()
		_ = webServer.Close()
		_ = logs.Close()
		servers.Wait()
	})
	servers.Go(func() { _ = mailServer.Serve(mails) })
	servers.Go(func() { _ = webServer.Serve(hooks) })
	servers.Go(func() {
		for b := make([]byte, 4096); ; {
			size, err := logs.Read(b)
			if err != nil {
				return
			}
			if m := syslogFields.FindStringSubmatch(string(b[:size])); m != nil {
				l.add("syslog", m[1], m[2], string(b[:size]))
			}
		}
	})
	add := func(kind string, flags ...string) {
		g.CLI(append([]string{"alert", "receiver", "add", kind, kind}, flags...)...)
	}
	add("email", "--url", "smtp+plain://"+at(25).String(), "--from", "vpn@example.org", "--to", "ops@example.org")
	add("webhook", "--url", "file:"+url)
	add("syslog", "--url", "udp://"+at(514).String())
	return l
}

// TestLabAlerts kills random gateways of five, and starts each again once all three receivers have heard of it. The first
// victim is the sender.
func TestLabAlerts(t *testing.T) {
	lab := newLab(t)
	gws := gatewaysOf(t, lab, 5)
	l := listenForAlerts(t, lab.Node("servers", labtest.LAN, 190), gws[0])
	kinds := []string{"email", "webhook", "syslog"}
	gws[0].CLI("alert", "rule", "set", "gateway-down", "--settle", "0s") // or the third death of a gateway would be its last alert
	first := slices.MinFunc(gws[0].Gateways(), func(a, b labtest.GatewayInfo) int { return strings.Compare(a.ID, b.ID) })
	sender := gws[slices.IndexFunc(gws, func(g *labtest.Gateway) bool { return g.Name == first.Name })]
	type kill struct {
		at     time.Time
		victim *labtest.Gateway
	}
	var kills []kill
	for k := (kill{victim: sender}); len(kills) < size(3, 100); k.victim = gws[rand.IntN(len(gws))] {
		all := func(status string) func() bool {
			return func() (ok bool) {
				for _, kind := range kinds {
					if len(l.since(k.at, kind, status, k.victim.Name)) == 0 {
						return false
					}
				}
				return true
			}
		}
		k.at = k.victim.Kill()
		kills = append(kills, k)
		lab.Eventually(recoverLimit, "all hear that "+k.victim.Name+" is down", all("firing"))
		k.victim.Start()
		lab.Eventually(recoverLimit, "all hear that "+k.victim.Name+" is back", all("resolved"))
		waitOneCluster(lab, gws)
	}
	lab.Observe(size(time.Second, time.Minute)) // for duplicates, which the last gateway in rank sends latest

	var table labtest.Table
	table.Row("receiver", "kills", "of the sender", "p50", "p99", "max", "twice", "with another ID")
	for _, kind := range kinds {
		var took labtest.Durations
		var twice, senders int
		ids := map[string]int{}
		for _, h := range l.all(kind, "firing") {
			ids[h.id]++
		}
		for _, k := range kills {
			first := l.since(k.at, kind, "firing", k.victim.Name)[0]
			took = append(took, first.at.Sub(k.at))
			if ids[first.id] > 1 {
				twice++
			}
			if k.victim == sender {
				senders++
			}
			if resolved := l.since(k.at, kind, "resolved", k.victim.Name)[0]; resolved.id != first.id {
				t.Errorf("%s: the alert %+v is resolved by %+v, want the same ID", kind, first, resolved)
			}
		}
		table.Row(kind, len(kills), senders, took.P(.5), took.P(.99), took.P(1), twice, len(ids)-len(kills))
		lab.Measure(took.P(1) <= 5*time.Second, "%s: an alert arrives within 5 s of the kill: %v", kind, took)
		lab.Must(100*twice <= 3*len(kills), "%s: at most 3 of 100 alerts arrive twice: %d", kind, twice)
		lab.Must(len(ids) == len(kills), "%s: one ID for each of %d kills: %d", kind, len(kills), len(ids))
	}
	t.Log(&table)
}

func (l *listeners) all(kind, status string) (all []delivered) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, h := range l.got[kind] {
		if h.status == status {
			all = append(all, h)
		}
	}
	return all
}
