package api

import "time"

// These operations report the cluster's health, and whether it would survive the failure of one gateway.
var (
	// ShowOverview returns a result that may be a second old. Per-device data and other gateways' alarms may be a few seconds
	// old.
	ShowOverview = op[None, Overview]("GET /v1/overview", staff, "Show whether the cluster survives the failure of any one gateway")
	// ListLoad returns the cluster's load over the last day, or since this gateway started, oldest first.
	ListLoad = list[None, LoadSample]("GET /v1/overview/load", staff, "List traffic and connected devices over time")
)

// Overview is the cluster at a glance.
type Overview struct {
	Status   Status    `json:"status"`
	Gateways []Gateway `json:"gateways"`
	// CanLoseOne says that every connected device keeps its connection, its networks and its names whichever gateway dies now.
	CanLoseOne bool   `json:"can_lose_one"`
	Because    string `json:"because"` // completes "You can(not) lose any one gateway, because …"
	Hint       string `json:"hint"`    // how to make CanLoseOne true
	Losses     []Loss `json:"losses"`  // one per live gateway; gateways on the same host fail together
	Moves      []Move `json:"moves"`   // recent migrations that this gateway has seen, newest first
	// Alarms are the Problems of all live gateways, failed gateways, and open replication alerts.
	Alarms    []Alarm    `json:"alarms"`
	Conflicts int        `json:"conflicts"`
	Now       LoadSample `json:"now"`
	Traffic   []Traffic  `json:"traffic"` // each live gateway's share of Now
}

// Loss is what would happen if one gateway died now.
type Loss struct {
	Gateway string `json:"gateway"`
	Safe    bool   `json:"safe"`
	Devices int    `json:"devices"` // devices that would move
	CutOff  int    `json:"cut_off"` // devices that would or might lose their connection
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
	MoveFailover = "failover" // their gateway failed or was isolated
	MoveDrain    = "drain"    // their gateway was drained
	MoveSpread   = "spread"   // rebalancing: to a new gateway, or from a standby to an active gateway
)

// Move is a migration: a group of devices that changed gateways for the same cause.
type Move struct {
	Time    time.Time `json:"time"`
	Cause   string    `json:"cause"` // MoveFailover, MoveDrain or MoveSpread
	From    string    `json:"from"`
	To      []string  `json:"to"`
	Devices int       `json:"devices"`
	Gap     *float64  `json:"gap_ms"` // for a failover: the longest outage of any device; nil: unknown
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
