// Package metrics exports a gateway's counters in the Prometheus format. It keeps no state and does nothing between scrapes:
// each component keeps its own counters, and a [Snapshot] collects their values.
package metrics

import (
	"bytes"
	"cmp"
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/common/expfmt"
)

// process has the metrics of the Go runtime and of the process, under their usual names.
var process = sync.OnceValue(func() prometheus.Gatherer {
	r := prometheus.NewRegistry()
	r.MustRegister(collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	return r
})

// Encode returns the metrics of a snapshot and of this process. The format "" is Prometheus text.
func Encode(s *Snapshot, format expfmt.Format) ([]byte, error) {
	own := prometheus.NewRegistry()
	own.MustRegister(collector{s}) // cannot fail for an unchecked collector
	families, err := own.Gather()
	if err != nil {
		return nil, fmt.Errorf("gather metrics: %w", err)
	}
	more, _ := process().Gather() // metrics that the system lacks are omitted
	var b bytes.Buffer
	enc := expfmt.NewEncoder(&b, cmp.Or(format, expfmt.NewFormat(expfmt.TypeTextPlain)))
	for _, f := range append(families, more...) {
		if err := enc.Encode(f); err != nil {
			return nil, fmt.Errorf("encode metrics: %w", err)
		}
	}
	if c, ok := enc.(expfmt.Closer); ok { // OpenMetrics needs a final line
		err = c.Close()
	}
	return b.Bytes(), err
}

// collector is an unchecked [prometheus.Collector]: it describes no metrics in advance.
type collector struct{ *Snapshot }

func (collector) Describe(chan<- *prometheus.Desc) {}

func (c collector) Collect(to chan<- prometheus.Metric) {
	out := sink(to)
	out.gateway(c.Snapshot)
	out.problems(c.Checks)
	out.engine(c.Engine)
	out.sessions(c.Sessions)
	out.store(c.Store)
	out.peers(c.Peers)
	out.networks(c.Networks)
	out.names(c.DNS)
	out.devices(c.Devices)
}

// sink emits metrics, prefixing their names with "gatemesh_".
type sink chan<- prometheus.Metric

// family adds one series to a metric, given a value for each label.
type family func(v float64, labels ...string)

func describe(name, help string, labels ...string) *prometheus.Desc {
	return prometheus.NewDesc("gatemesh_"+name, help, labels, nil)
}

func (out sink) family(kind prometheus.ValueType, d *prometheus.Desc) family {
	return func(v float64, labels ...string) {
		for i, l := range labels { // some labels come from other gateways, and invalid UTF-8 would fail the scrape
			labels[i] = strings.ToValidUTF8(l, "?")
		}
		out <- prometheus.MustNewConstMetric(d, kind, v, labels...)
	}
}

func (out sink) gauge(name, help string, labels ...string) family {
	return out.family(prometheus.GaugeValue, describe(name, help, labels...))
}

func (out sink) counter(name, help string, labels ...string) family {
	return out.family(prometheus.CounterValue, describe(name, help, labels...))
}

// count adds a counter without labels.
func (out sink) count(name, help string, n uint64) { out.counter(name, help)(float64(n)) }

// countBy adds a counter with one label.
func (out sink) countBy(name, help, label string, counts map[string]uint64) {
	add := out.counter(name, help, label)
	for value, n := range counts {
		add(float64(n), value)
	}
}

func bit(b bool) float64 {
	if b {
		return 1
	}
	return 0
}

func timestamp(t time.Time) float64 { return float64(t.Unix()) }
