package api

import (
	"context"
	"log/slog"
	"net/http"
	"net/url"
	"strconv"
	"time"
)

// Audits reads the audit log.
type Audits interface {
	// ListAudit returns records, oldest first.
	ListAudit(ctx context.Context, q AuditQuery) ([]AuditRecord, error)
	// VerifyAudit checks the hash chains of all gateways as stored here.
	VerifyAudit(ctx context.Context) (AuditReport, error)
}

// AuditQuery selects records. Its zero value selects all.
type AuditQuery struct {
	Since time.Time
	Level string // "security": only those; else all
	Last  int    // number of newest records; 0: all
}

// AuditRecord is one change at one gateway. The records of a gateway's run form a chain of hashes.
type AuditRecord struct {
	Time     time.Time     `json:"time"`
	Gateway  string        `json:"gateway"` // its name, or its ID if it has none
	Origin   string        `json:"origin"`  // id of the gateway
	Run      string        `json:"run"`     // random ID of the time between two starts of that gateway
	Seq      uint64        `json:"seq"`     // in the run, from 1
	Level    string        `json:"level"`   // "security" or "all"
	Actor    string        `json:"actor"`
	Source   string        `json:"source"`
	Action   string        `json:"action"`
	Object   string        `json:"object"`
	Changes  []AuditChange `json:"changes,omitempty"`
	Previous string        `json:"previous"` // hash of the record before, hex
	Hash     string        `json:"hash"`     // hex
}

// AuditChange is a field before and after the change. Of secrets it only says that they were set.
type AuditChange struct {
	Field  string `json:"field"`
	Before string `json:"before"`
	After  string `json:"after"`
}

// AuditReport is the result of a verification.
type AuditReport struct {
	Records int          `json:"records"`
	Faults  []AuditFault `json:"faults"`
}

// AuditFault names a record that is missing or was changed.
type AuditFault struct {
	Gateway string `json:"gateway"`
	Origin  string `json:"origin"`
	Run     string `json:"run"`
	Seq     uint64 `json:"seq"`
	Reason  string `json:"reason"`
}

// ListAudit implements [Audits].
func (c *Client) ListAudit(ctx context.Context, q AuditQuery) ([]AuditRecord, error) {
	v := url.Values{"level": {q.Level}, "last": {strconv.Itoa(q.Last)}}
	if !q.Since.IsZero() {
		v.Set("since", q.Since.Format(time.RFC3339Nano))
	}
	return callUntimed[[]AuditRecord](ctx, c, http.MethodGet, "/v1/audit?"+v.Encode(), nil)
}

// VerifyAudit implements [Audits].
func (c *Client) VerifyAudit(ctx context.Context) (AuditReport, error) {
	return callUntimed[AuditReport](ctx, c, http.MethodGet, "/v1/audit/verify", nil)
}

func auditRoutes(mux *http.ServeMux, s Audits, log *slog.Logger) {
	mux.HandleFunc("GET /v1/audit", func(w http.ResponseWriter, r *http.Request) {
		q, err := parseAuditQuery(r.URL.Query())
		var out []AuditRecord
		if err == nil {
			out, err = s.ListAudit(r.Context(), q)
		}
		if err != nil {
			refuse(w, log, r.Pattern, err)
			return
		}
		reply(w, http.StatusOK, out)
	})
	route(mux, log, "GET /v1/audit/verify", func(ctx context.Context, _ string, _ none) (AuditReport, error) {
		return s.VerifyAudit(ctx)
	})
}

func parseAuditQuery(v url.Values) (q AuditQuery, err error) {
	if q.Level = v.Get("level"); q.Level != "" && q.Level != "all" && q.Level != "security" {
		return q, Errorf(Invalid, "use all or security", "there is no level %q", q.Level)
	}
	if s := v.Get("since"); s != "" {
		if q.Since, err = time.Parse(time.RFC3339, s); err != nil {
			return q, Errorf(Invalid, "use RFC 3339: 2006-01-02T15:04:05Z", "%q is not a time", s)
		}
	}
	if s := v.Get("last"); s != "" {
		if q.Last, err = strconv.Atoi(s); err != nil || q.Last < 0 {
			return q, Errorf(Invalid, "", "%q is not a number of records", s)
		}
	}
	return q, nil
}
