package api

import "time"

// ShowHistory reads this gateway's copy of the history. Events appear immediately, traffic within five minutes.
var ShowHistory = op[HistoryQuery, History]("GET /v1/history", staff, "Show events and traffic of the cluster, a gateway or a device")

// Kinds of event that occur only in the history. The causes of a [Move] are event kinds too.
const (
	EventStarted   = "started"   // a gateway process started
	EventRecovered = "recovered" // it started after an unclean shutdown
	EventStopped   = "stopped"   // it shut down cleanly
	EventStalled   = "suspended" // it was suspended or frozen for a while
	EventCutOff    = "cut off"   // it ran, but could not reach the majority for a while
	EventRekeyed   = "rekeyed"   // a device got another key
)

// HistoryQuery selects a part of the history. Its zero value is the cluster's last day.
type HistoryQuery struct {
	Of    string    `query:"of"`    // name or ID of a device or gateway; device/NAME or gateway/NAME if ambiguous
	Since time.Time `query:"since"` // zero: a day before Until
	Until time.Time `query:"until"` // zero: now
	Step  int       `query:"step"`  // traffic interval in seconds, a multiple of 300; 0: 300 for up to two days, else 3600
}

// History is what all gateways have recorded of a device, a gateway or the cluster. Its lists are oldest first.
type History struct {
	Device  string            `json:"device,omitempty"`
	Gateway string            `json:"gateway,omitempty"`
	Since   time.Time         `json:"since"`
	Until   time.Time         `json:"until"`
	Events  []HistoryEvent    `json:"events"`  // for a device: events of the cluster, and of its gateways while they served it
	Stays   []SessionRecord   `json:"stays"`   // only for a device
	Omitted int               `json:"omitted"` // older events and session records beyond the limit of 1,000 each
	Step    int               `json:"step"`    // traffic interval in seconds; whole hours if some data is only hourly
	Traffic []TrafficInterval `json:"traffic"` // every interval that overlaps the period
	Rx      uint64            `json:"rx"`      // sum of Traffic
	Tx      uint64            `json:"tx"`
	Warning string            `json:"warning,omitempty"` // why something may be missing
}

// HistoryEvent is an event, merged from the records of all gateways.
type HistoryEvent struct {
	Time    time.Time `json:"time"`
	Kind    string    `json:"kind"`              // an Event kind, or the cause of a Move
	Trouble bool      `json:"trouble"`           // it may have affected users
	Gateway string    `json:"gateway,omitempty"` // the gateway concerned
	Text    string    `json:"text"`              // the whole event as a sentence
	By      []string  `json:"by"`                // gateways that recorded it; for a migration, those that took the devices
	Devices int       `json:"devices,omitempty"`
	Gap     *float64  `json:"gap_ms,omitempty"` // see Move
}

// SessionRecord is a period in which one gateway served a device.
type SessionRecord struct {
	Gateway  string     `json:"gateway"`
	From     time.Time  `json:"from"`
	Until    *time.Time `json:"until"`    // last packet from the device, or its transfer; nil: still served
	Endpoint string     `json:"endpoint"` // the device's last endpoint
	Cause    string     `json:"cause"`    // cause of the Move that brought the device here; "": it connected
}

// TrafficInterval is the traffic of one interval, summed over gateways. It counts the bytes of WireGuard messages, as `wg show`
// does, and is accurate to 0.1 %.
type TrafficInterval struct {
	Time    time.Time `json:"time"`    // start of the interval
	Rx      uint64    `json:"rx"`      // bytes from devices
	Tx      uint64    `json:"tx"`      // bytes to devices
	Devices float64   `json:"devices"` // average connected, or current if the interval is open; 0 in a device's history
}
