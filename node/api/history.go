package api

import "time"

// ShowHistory answers from this gateway's copy, which has events at once, and traffic after five minutes at most.
var ShowHistory = op[HistoryQuery, History]("GET /v1/history", staff, "Show events and traffic of the cluster, a gateway or a device")

// Kinds of events that only the history has, besides the causes of a [Move].
const (
	EventStarted   = "started"   // a gateway's process has begun
	EventRecovered = "recovered" // likewise, after a run that did not end as it should
	EventStopped   = "stopped"   // it has ended as it should
	EventStalled   = "suspended" // it did not run for a while
	EventCutOff    = "cut off"   // it ran, but did not reach the larger part of the cluster for a while
	EventRekeyed   = "rekeyed"   // a device got another key
)

// HistoryQuery selects a part of the history. Its zero value is the cluster's last day.
type HistoryQuery struct {
	Of    string    `query:"of"`    // a device or a gateway, by name or ID; device/NAME or gateway/NAME if both have it
	Since time.Time `query:"since"` // zero: a day before Until
	Until time.Time `query:"until"` // zero: now
	Step  int       `query:"step"`  // of the traffic in seconds, a multiple of 300; 0: 300 for up to two days, else 3600
}

// History is what all gateways have recorded of a device, a gateway or the cluster. Its lists are oldest first.
type History struct {
	Device  string         `json:"device,omitempty"`
	Gateway string         `json:"gateway,omitempty"`
	Since   time.Time      `json:"since"`
	Until   time.Time      `json:"until"`
	Events  []HistoryEvent `json:"events"`  // of a device: those of the cluster, and of its gateways while they served it
	Stays   []Stay         `json:"stays"`   // of a device
	Omitted int            `json:"omitted"` // older events and stays, beyond 1,000 of each
	Step    int            `json:"step"`    // in seconds; whole hours if part of the time is kept only by the hour
	Traffic []TrafficStep  `json:"traffic"` // every step that overlaps the time
	Rx      uint64         `json:"rx"`      // sum of Traffic
	Tx      uint64         `json:"tx"`
	Warning string         `json:"warning,omitempty"` // why something may be missing
}

// HistoryEvent is something that happened, as all gateways together saw it.
type HistoryEvent struct {
	Time    time.Time `json:"time"`
	Kind    string    `json:"kind"`              // of an Event, or the cause of a Move
	Trouble bool      `json:"trouble"`           // it can explain a complaint
	Gateway string    `json:"gateway,omitempty"` // that it is about
	Text    string    `json:"text"`              // a sentence for people, with all the rest
	By      []string  `json:"by"`                // gateways that recorded it; of a move: that took the devices
	Devices int       `json:"devices,omitempty"`
	Gap     *float64  `json:"gap_ms,omitempty"` // see Move
}

// Stay is a time in which one gateway served a device.
type Stay struct {
	Gateway  string     `json:"gateway"`
	From     time.Time  `json:"from"`
	Until    *time.Time `json:"until"`    // when it last heard the device, or gave it away; nil: it still serves it
	Endpoint string     `json:"endpoint"` // the last one
	Cause    string     `json:"cause"`    // of the Move by which the device came; "": it connected
}

// TrafficStep is the traffic of one step, summed over gateways. Bytes are those of WireGuard messages, as `wg show` counts
// them, and within 0.1 %.
type TrafficStep struct {
	Time    time.Time `json:"time"`    // of its beginning
	Rx      uint64    `json:"rx"`      // bytes from devices
	Tx      uint64    `json:"tx"`      // bytes to devices
	Devices float64   `json:"devices"` // connected on average, or now if the step has not ended; 0 in the history of a device
}
