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
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/node/api"
	"gatemesh/node/lab/labtest"
)

// siem is a server that takes the audit log.
type siem struct {
	kind, url string
	// fail makes the server take nothing, until repair is called. It loses what it has not confirmed.
	fail, repair func()
	ids          func() []string // of the records that have arrived
}

func newRsyslog(t *testing.T, lab *labtest.Lab, host *labtest.Node) siem {
	testenv.NeedPrograms(t, "rsyslogd")
	dir := t.TempDir()
	conf, log := filepath.Join(dir, "conf"), filepath.Join(dir, "log")
	err := os.WriteFile(conf, fmt.Appendf(nil, `module(load="imtcp")
		input(type="imtcp" port="514")
		template(name="json" type="string" string="%%msg%%\n")
		if $msgid == "audit" then action(type="omfile" file=%q template="json")`, log), 0o600)
	if err != nil {
		t.Fatal(err)
	}
	start := func() *labtest.Process { return host.Start("rsyslog", nil, "rsyslogd", "-n", "-iNONE", "-f", conf) }
	server := start()
	return siem{
		kind: api.ToSyslog,
		url:  "tcp://" + host.Addr.String(),
		// The kernel still accepts connections and data for the stopped process. Rsyslog itself loses its queue in a
		// kill, so it first gets the time to write what it has read.
		fail: func() {
			host.Loss(100, 100)
			lab.Observe(time.Second)
			server.Signal(syscall.SIGSTOP)
			host.Loss(0, 0)
		},
		repair: func() {
			server.Kill()
			server = start()
		},
		ids: func() (ids []string) {
			b, _ := os.ReadFile(log) // missing before the first record
			for line := range strings.Lines(string(b)) {
				var r api.AuditRecord
				if json.Unmarshal([]byte(line), &r) == nil { // the last line may be incomplete
					ids = append(ids, r.ID)
				}
			}
			return ids
		},
	}
}

func newAuditWebhook(t *testing.T, _ *labtest.Lab, host *labtest.Node) siem {
	var mu sync.Mutex // guards the variables below
	var ids []string
	failing := false
	server := &http.Server{ReadHeaderTimeout: time.Minute, Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var m struct{ Audit []api.AuditRecord }
		err := json.NewDecoder(r.Body).Decode(&m)
		mu.Lock()
		defer mu.Unlock()
		if err != nil || failing {
			w.WriteHeader(http.StatusServiceUnavailable)
			return
		}
		for _, record := range m.Audit {
			ids = append(ids, record.ID)
		}
	})}
	listener, err := host.Listen(netip.AddrPortFrom(host.Addr, 80))
	if err != nil {
		t.Fatal(err)
	}
	var serving sync.WaitGroup
	serving.Go(func() { _ = server.Serve(listener) })
	t.Cleanup(func() {
		_ = server.Close()
		serving.Wait()
	})
	setFailing := func(to bool) {
		mu.Lock()
		defer mu.Unlock()
		failing = to
	}
	return siem{
		kind:   api.ToWebhook,
		url:    "http://" + host.Addr.String() + "/",
		fail:   func() { setFailing(true) },
		repair: func() { setFailing(false) },
		ids: func() []string {
			mu.Lock()
			defer mu.Unlock()
			return slices.Clone(ids)
		},
	}
}

// TestLabAuditReceiver writes 10,000 audit records at three gateways, which are killed and split meanwhile. The receiver
// fails, too, and is switched off at the end. It must have every record.
func TestLabAuditReceiver(t *testing.T) {
	labtest.SkipUnlessLong(t, "a lab runs in real time")
	t.Run("rsyslog", func(t *testing.T) { playAudit(t, newRsyslog) })
	t.Run("webhook", func(t *testing.T) { playAudit(t, newAuditWebhook) })
}

func playAudit(t *testing.T, newSIEM func(*testing.T, *labtest.Lab, *labtest.Node) siem) {
	const devices, rounds = 500, 20
	lab := newLab(t)
	gws := threeGateways(t, lab)
	server := newSIEM(t, lab, lab.Node("siem", labtest.Internet, labtest.MaxGateways))
	dir := t.TempDir()
	url := filepath.Join(dir, "url")
	if err := os.WriteFile(url, []byte(server.url), 0o600); err != nil {
		t.Fatal(err)
	}
	gws[0].CLI("alert", "receiver", "add", "siem", server.kind, "--url", "file:"+url)
	gws[0].CLI("cluster", "set", "audit-receiver", "siem")
	add := []string{"device", "add", "--out", filepath.Join(dir, "files")}
	for i := range devices {
		add = append(add, fmt.Sprint("d", i))
	}
	gws[0].CLI(add...)
	for _, g := range gws {
		lab.Eventually(recoverLimit, g.Name+" has the devices", func() bool { return len(g.Devices()) == devices })
	}

	for round := range rounds {
		g, other, third := gws[round%3], gws[(round+1)%3], gws[(round+2)%3]
		g.CLI("device", "set", "d*", "--note", fmt.Sprint("round ", round), "--yes")
		lab.Observe(time.Second + time.Duration(round%5)*100*time.Millisecond) // the records are being sent
		switch round % 10 {
		case 0, 4, 8:
			g.Kill()
			g.Start()
			g.WaitReady()
		case 1, 5:
			lab.Cut([]*labtest.Node{other.Node}, []*labtest.Node{g.Node, third.Node})
		case 3, 7:
			lab.Heal()
		}
		switch round {
		case 5:
			server.fail()
		case 11:
			server.repair()
		}
	}

	list := func(g *labtest.Gateway) (all []api.AuditRecord) {
		g.JSON(&all, "audit", "list", "--last", "0")
		return all
	}
	gws[0].CLI("cluster", "set", "audit-receiver", "none")
	var want []api.AuditRecord
	lab.Eventually(recoverLimit, "all gateways have all records", func() bool {
		want = list(gws[0])
		return len(list(gws[1])) == len(want) && len(list(gws[2])) == len(want)
	})
	off := slices.IndexFunc(want, func(r api.AuditRecord) bool {
		return r.Object == "setting audit-receiver" && r.Changes[0].After == ""
	})
	want = want[:off+1]
	lab.Must(len(want) > devices*rounds, "the log has more than %d records up to the switching off: %d", devices*rounds, len(want))

	var got []string
	missing := slices.Clone(want)
	lab.Within(2*time.Minute, func() bool {
		lab.Observe(time.Second)
		got = slices.Sorted(slices.Values(server.ids()))
		missing = slices.DeleteFunc(missing, func(r api.AuditRecord) bool {
			_, found := slices.BinarySearch(got, r.ID)
			return found
		})
		return len(missing) == 0
	})
	arrived := len(got)
	lab.Must(len(missing) == 0, "all %d records have arrived: %d are missing, %d were repeated",
		len(want), len(missing), arrived-len(slices.Compact(got)))
}
