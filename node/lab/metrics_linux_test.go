//go:build lab

package lab_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"io"
	"math"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster/model"
	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
	"gatemesh/node/lab/labtest"
	"gatemesh/vpn/vpntest"
)

// httpFrom returns a client whose connections begin at a node. It trusts the authority in PEM.
func httpFrom(n *labtest.Node, authority string) *http.Client {
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM([]byte(authority))
	return &http.Client{Timeout: time.Minute, Transport: &http.Transport{
		TLSClientConfig: &tls.Config{RootCAs: roots},
		DialContext: func(_ context.Context, _, addr string) (net.Conn, error) {
			return n.Dial(netip.MustParseAddrPort(addr), 5*time.Second)
		},
	}}
}

// prometheus is Debian's, on a node of its own.
type prometheus struct {
	t      *testing.T
	url    string
	client *http.Client
}

// startPrometheus does what docs/monitoring.md says, with the files of packaging/. Only the interval differs.
func startPrometheus(t *testing.T, lab *labtest.Lab, g *labtest.Gateway) *prometheus {
	dir := t.TempDir()
	if err := os.CopyFS(dir, os.DirFS("../../packaging/prometheus")); err != nil {
		t.Fatal(err)
	}
	config, err := os.ReadFile(filepath.Join(dir, "prometheus.yml"))
	if err != nil {
		t.Fatal(err)
	}
	for name, text := range map[string]string{
		"prometheus.yml": "global: {evaluation_interval: 500ms}\n" + strings.Replace(string(config), "15s", "500ms", 1),
		"gatemesh.token": g.CLI("api-token", "create", "prometheus", "--ttl", "87600h"),
		"gatemesh.crt":   g.CLI("cluster", "certificate"),
	} {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	host := lab.Node("monitor", labtest.Internet, 240)
	host.Start("prometheus", nil, "prometheus", "--config.file", dir+"/prometheus.yml", "--storage.tsdb.path", dir+"/data")
	return &prometheus{t, fmt.Sprintf("http://%s:9090/api/v1/", host.Addr), httpFrom(host, "")}
}

// query returns the values of the series, or none while Prometheus starts. A query that it rejects fails the test.
func (p *prometheus) query(expr string) (values []float64) {
	p.t.Helper()
	resp, err := p.client.PostForm(p.url+"query", url.Values{"query": {expr}})
	if err != nil {
		return nil
	}
	defer resp.Body.Close()
	var answer struct {
		Error string
		Data  struct{ Result []struct{ Value [2]any } }
	}
	if json.NewDecoder(resp.Body).Decode(&answer) == nil && answer.Error != "" {
		p.t.Fatalf("Prometheus rejects the query %s: %s", expr, answer.Error)
	}
	for _, series := range answer.Data.Result {
		v, _ := strconv.ParseFloat(series.Value[1].(string), 64)
		values = append(values, v)
	}
	return values
}

// dashboardQueries returns the queries of all panels, with the variables as Grafana fills them in.
func dashboardQueries(t *testing.T) (all []string) {
	var dashboard struct {
		Panels []struct{ Targets []struct{ Expr string } }
	}
	b, err := os.ReadFile("../../packaging/grafana/gatemesh.json")
	if err == nil {
		err = json.Unmarshal(b, &dashboard)
	}
	if err != nil || len(dashboard.Panels) == 0 {
		t.Fatalf("the dashboard has %d panels, %v; want some", len(dashboard.Panels), err)
	}
	variables := strings.NewReplacer("$job", "gatemesh", "$instance", ".+", "$__rate_interval", "5m", "$__range", "1h")
	for _, p := range dashboard.Panels {
		for _, target := range p.Targets {
			all = append(all, variables.Replace(target.Expr))
		}
	}
	return all
}

// TestLabPrometheus has a real Prometheus watch three gateways, of which one is killed.
func TestLabPrometheus(t *testing.T) {
	patient(t)
	lab := newLab(t)
	gws := threeGateways(t, lab)
	p := startPrometheus(t, lab, gws[0])
	await := func(format string, args ...any) {
		expr := fmt.Sprintf(format, args...)
		lab.Eventually(recoverLimit, expr, func() bool { return len(p.query(expr)) > 0 })
	}
	gws[0].CLI("network", "add", "lan", "198.51.100.0/24", "--via", "gw1,gw2")
	devices := newCrowd(lab, gws[0], 6)
	devices.up(t, 0, 100*time.Millisecond)
	await(`sum(up) == 3 and sum(gatemesh_connected_devices) == 6 and sum(gatemesh_peer_up) == 6`)

	_, counts := devices.servingGateways(t, gws)
	victim := largest(counts)
	devices.waitAnswers(gws[victim].Kill())
	await(`sum(gatemesh_taken_devices_total{cause="failover"}) == %d`, counts[victim])
	await(`sum(gatemesh_failover_gap_seconds_count) == %d and sum(up) == 2 and sum(gatemesh_connected_devices) == 6`, counts[victim])
	await(`ALERTS{alertname="GatemeshFailover", alertstate="firing"}`)
	await(`ALERTS{alertname="GatemeshGatewayDown", peer=%q}`, gws[victim].Name)
	for _, expr := range dashboardQueries(t) {
		if values := p.query(expr); len(values) == 0 || math.IsNaN(values[0]) {
			t.Errorf("the dashboard has nothing to show for %s: %v", expr, values)
		}
	}
	t.Logf("mean gap: %.3f s", p.query(`sum(gatemesh_failover_gap_seconds_sum) / sum(gatemesh_failover_gap_seconds_count)`))
}

// The health port has no authentication. It serves metrics only with --health-metrics, and never those of single devices.
func TestLabPlainMetrics(t *testing.T) {
	patient(t)
	lab := newLab(t)
	g := lab.Gateway("gw1")
	client := httpFrom(lab.Node("monitor", labtest.Internet, 240), "")
	want := func(path string, status int, text string) {
		t.Helper()
		resp, err := client.Get(fmt.Sprintf("http://%s:8080%s", g.Addr, path))
		if err != nil {
			t.Fatal(err)
		}
		defer resp.Body.Close()
		if b, _ := io.ReadAll(resp.Body); resp.StatusCode != status || !strings.Contains(string(b), text) {
			t.Errorf("GET %s = %s, want %d and %q in %.200s", path, resp.Status, status, text, b)
		}
	}
	g.Start("--health", ":8080")
	g.WaitReady()
	want("/metrics", http.StatusNotFound, "")
	g.Stop()
	g.Start("--health-metrics")
	g.WaitReady()
	want("/metrics", http.StatusOK, "\ngatemesh_connected_devices 0\n")
	want("/metrics?devices=true", http.StatusForbidden, "admin port")
}

// timeScrape returns how long a scrape took, and its size.
func timeScrape(t *testing.T, client *http.Client, g *labtest.Gateway, token, query string) (time.Duration, int64) {
	r, err := http.NewRequestWithContext(t.Context(), http.MethodGet, fmt.Sprintf("https://%s:7443/metrics%s", g.Addr, query), nil)
	if err != nil {
		t.Fatal(err)
	}
	r.Header.Set("Authorization", "Bearer "+token)
	r.Header.Set("Accept", "application/openmetrics-text;version=1.0.0")
	begin := time.Now()
	resp, err := client.Do(r)
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	size, err := io.Copy(io.Discard, resp.Body)
	if err != nil || resp.StatusCode != http.StatusOK {
		t.Fatalf("scrape of %s = %s, %v; want 200", g.Name, resp.Status, err)
	}
	return time.Since(begin), size
}

// enrolBatch is enrolIdle in one request, for files without backup gateways.
func enrolBatch(t *testing.T, fleet []vpntest.IdleDevice, g *labtest.Gateway) {
	batch := api.DeviceBatch{File: api.FileOptions{NoBackups: new(true)}, NoPresharedKeys: true}
	keys := make([][32]byte, len(fleet))
	for i := range fleet {
		private, public := vpntest.NewKey()
		keys[i] = private
		batch.Devices = append(batch.Devices, api.BatchDevice{Name: fmt.Sprint("device", i), PublicKey: model.KeyString(public)})
	}
	client := rpc.NewClient(g.Socket())
	defer client.Close()
	plan, err := api.PlanDevices.Call(t.Context(), client, "", batch)
	if err != nil {
		t.Fatal(err)
	}
	if err := api.AddDevices.Do(t.Context(), client, "", plan.Batch); err != nil {
		t.Fatal(err)
	}
	for i := range fleet {
		if err := fleet[i].AddPeer(keys[i], plan.Common.PublicKey, g.Public().String()); err != nil {
			t.Fatal(err)
		}
	}
}

// TestLabMetricsCost runs two pairs of an active and a standby gateway side by side, with the same 10,000 idle devices.
// One pair is scraped every 15 s. The other is not, and is the program of -lab.last if that names one. The devices boot
// slowly: they answer no cookie, and do not try again.
func TestLabMetricsCost(t *testing.T) {
	if !labtest.Full() {
		t.Skip("runs with -lab.full")
	}
	const (
		devices  = 10_000
		boot     = vpntest.IdleRekey
		interval = 15 * time.Second
		rounds   = 5
	)
	lab := newLab(t)
	fleet := make([]vpntest.IdleDevice, devices)
	pair := func(name, program string) (gws []*labtest.Gateway) {
		for i := range 2 {
			g := lab.Gateway(fmt.Sprint(name, i+1))
			if program != "" {
				g.Use(program)
			}
			flags := []string{"--name", g.Name, "--public", g.Public().String(), "--capacity", "20000"}
			if i > 0 {
				flags = append(flags, "--key", gws[0].Key(), "--join", gws[0].Addr.String(), "--standby")
			}
			g.Start(flags...)
			g.WaitReady()
			gws = append(gws, g)
		}
		enrolBatch(t, fleet, gws[0])
		return gws
	}
	without, with := pair("plain", *lastRelease), pair("scraped", "")
	host := lab.Node("fleet", labtest.Internet, 200)
	sockets := make([]*net.UDPConn, devices)
	client := httpFrom(host, with[0].CLI("cluster", "certificate"))
	token := strings.TrimSpace(with[0].CLI("api-token", "create", "prometheus"))
	for i := range sockets {
		sockets[i] = host.ListenUDP(netip.AddrPortFrom(host.Addr, 0))
	}
	ctx, stop := context.WithCancel(t.Context())
	var running errgroup.Group
	var answered atomic.Int64
	start := time.Now()
	for i, d := range fleet {
		running.Go(func() error { return d.Run(ctx, sockets[i], start.Add(boot*time.Duration(i)/devices), &answered) })
	}
	lab.Observe(boot + 4*time.Second)
	if got := answered.Load(); got < 2*devices*99/100 {
		t.Errorf("%d handshakes were answered, want %d; is the machine busy?", got, 2*devices)
	}

	var scrapes labtest.Durations
	var size int64
	was, wasWith := without[0].Process.Usage(), with[0].Process.Usage()
	begin := time.Now()
	for round := range time.Duration(rounds) {
		for _, g := range with {
			took, n := timeScrape(t, client, g, token, "")
			scrapes = append(scrapes, took)
			size = n
		}
		lab.Observe(time.Until(begin.Add((round + 1) * interval)))
	}
	is, isWith := without[0].Process.Usage(), with[0].Process.Usage()
	took := time.Since(begin)
	base := 100 * float64(is.CPU-was.CPU) / float64(took)
	total := 100 * float64(isWith.CPU-wasWith.CPU) / float64(took)
	lab.Report(total-base <= 1, "metrics cost %.2f %% of a core (%.2f %% with, %.2f %% without), at most 1 %%", total-base, total, base)
	lab.Measure(scrapes.P(1) <= 50*time.Millisecond, "a scrape of %d bytes takes at most 50 ms: %v; all: %v", size, scrapes, []time.Duration(scrapes))
	t.Logf("resident: %d MB with, %d MB without", isWith.RSS/1e6, is.RSS/1e6)
	for range 3 {
		took, n := timeScrape(t, client, with[0], token, "?devices=true")
		t.Logf("with the series of devices: %v, %d bytes", labtest.Round(took), n)
	}
	stop()
	if err := running.Wait(); err != nil {
		t.Fatal(err)
	}
}
