package api

import "time"

// These operations read the audit log.
var (
	// ListAudit returns records, oldest first.
	ListAudit = list[AuditQuery, AuditRecord]("GET /v1/audit", viewers, "List audit records", untimed, beforeStart)
	// VerifyAudit checks the hash chains of all gateways as stored here.
	VerifyAudit = op[None, AuditReport]("GET /v1/audit/verify", viewers, "Check the audit log's hash chains", untimed, beforeStart)
)

// AuditQuery selects records. Its zero value selects all.
type AuditQuery struct {
	Since time.Time `query:"since" flag:"since TIME" help:"first time to show: 2006-01-02, 2006-01-02T15:04:05Z, or 24h for the last day"`
	Until time.Time `query:"until"`                                                        // zero: no end
	Level string    `query:"level" flag:"level LEVEL" help:"all or security" preset:"all"` // "security": only security records; else all
	Last  int       `query:"last"`                                                         // number of newest records; 0: all
}

// AuditRecord is one change at one gateway. The records of each run of a gateway form a hash chain.
type AuditRecord struct {
	Time     time.Time     `json:"time"`
	Gateway  string        `json:"gateway"` // its name, or its ID if it has none
	Origin   string        `json:"origin"`  // id of the gateway
	Run      string        `json:"run"`     // random ID, new at each start of that gateway
	Seq      uint64        `json:"seq"`     // in the run, from 1
	Level    string        `json:"level"`   // "security" or "all"
	Actor    string        `json:"actor"`
	Source   string        `json:"source"`
	Action   string        `json:"action"`
	Object   string        `json:"object"`
	Changes  []AuditChange `json:"changes,omitempty"`
	Previous string        `json:"previous"` // hash of the previous record, hex
	Hash     string        `json:"hash"`     // hex
}

// AuditChange holds a field's value before and after a change. For a secret it records only that a value was set.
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
