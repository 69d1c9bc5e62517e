package api

import "time"

// These operations answer "is all well, and what if one gateway dies?".
var (
	// ShowOverview may be a second old; what it says of single devices, and the alarms of other gateways, some seconds.
	ShowOverview = op[None, Overview]("GET /v1/overview", staff, "Say whether any one gateway may fail")
	// ListLoad returns the cluster's load of the last day, oldest first, as far as this gateway has run.
	ListLoad = list[None, LoadSample]("GET /v1/overview/load", staff, "List traffic and connected devices over time")
)

// Overview is the cluster at a glance.
type Overview struct {
	Status   Status    `json:"status"`
	Gateways []Gateway `json:"gateways"`
	// CanLoseOne says that every connected device keeps its connection, its networks and its names whichever gateway dies now.
	CanLoseOne bool   `json:"can_lose_one"`
	Because    string `json:"because"` // why, or why not: ends "You can(not) lose any one gateway, because …"
	Hint       string `json:"hint"`    // what would make it true
	Losses     []Loss `json:"losses"`  // one for each living gateway; those of one host die together
	Moves      []Move `json:"moves"`   // the last ones that this gateway has seen, the newest first
	// Alarms are the Problems of all living gateways, failed gateways, and open alerts of replication.
	Alarms    []Alarm    `json:"alarms"`
	Conflicts int        `json:"conflicts"`
	Now       LoadSample `json:"now"`
	Traffic   []Traffic  `json:"traffic"` // the share of each living gateway in Now
}

// Loss is what would happen if one gateway died now.
type Loss struct {
	Gateway string `json:"gateway"`
	Safe    bool   `json:"safe"`
	Devices int    `json:"devices"` // that would move
	CutOff  int    `json:"cut_off"` // that would, or might, lose their connection
	Reason  string `json:"reason"`  // if it is not safe
}

// Traffic is what one gateway carries, in bytes per second.
type Traffic struct {
	Gateway string `json:"gateway"`
	Rx      uint64 `json:"rx"` // from devices
	Tx      uint64 `json:"tx"` // to devices
}

// Causes of a [Move].
const (
	MoveFailover = "failover" // their gateway died, or was cut off
	MoveDrain    = "drain"    // it gave all its devices away
	MoveSpread   = "spread"   // it gave some away: to a new gateway, or as a standby to an active one
)

// Move is devices that changed their gateway for one cause.
type Move struct {
	Time    time.Time `json:"time"`
	Cause   string    `json:"cause"` // MoveFailover, MoveDrain or MoveSpread
	From    string    `json:"from"`
	To      []string  `json:"to"`
	Devices int       `json:"devices"`
	Gap     *float64  `json:"gap_ms"` // of a failover: the longest time for which nobody served one; nil: unknown
}

// Alarm is a problem, and the gateway that has it.
type Alarm struct {
	Check
	Gateway string `json:"gateway"` // "": the whole cluster
}

// LoadSample is the load of the whole cluster at one time.
type LoadSample struct {
	Time     time.Time `json:"time"`
	Sessions int       `json:"sessions"`
	Rx       uint64    `json:"rx"` // bytes per second from devices
	Tx       uint64    `json:"tx"` // bytes per second to devices
}
