package api

import (
	"context"
	"io"
	"net/http"

	"github.com/prometheus/common/expfmt"
)

// Metrics writes the metrics of this gateway only. It writes nothing if it cannot collect them.
var Metrics = download[MetricsQuery]("GET /v1/metrics", viewers, "Get this gateway's metrics for Prometheus; also at /metrics")

// MetricsText is the media type of Prometheus text.
const MetricsText = "text/plain; version=0.0.4; charset=utf-8"

// MetricsQuery selects metrics. The zero value selects the metrics with a bounded number of series, as Prometheus text.
type MetricsQuery struct {
	Devices bool          `query:"devices"` // add series for each device that this gateway serves
	Format  expfmt.Format // a media type; over HTTP it is taken from the Accept header
}

// ServeMetrics serves [Metrics] in the format that the client accepts.
func ServeMetrics(mux *Router, write func(context.Context, MetricsQuery, io.Writer) error) {
	mux.add(Metrics.Operation, func(w http.ResponseWriter, r *http.Request) error {
		q, err := decodeQuery[MetricsQuery](r.URL.Query())
		if err != nil {
			return err
		}
		q.Format = expfmt.NegotiateAccept(r.Header, expfmt.DefaultOpenMetricsAcceptedFormats()...)
		w.Header().Set("Content-Type", string(q.Format))
		out := &startedWriter{w: w}
		if err := write(r.Context(), q, out); !out.started {
			return err
		}
		return nil // an error now means that the client has disconnected
	})
}
