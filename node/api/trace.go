package api

import "time"

// TraceDevice follows a device's way to a destination, and sends probes in the device's name. The probes pass the
// packet filter like the device's own packets. It takes up to 20 s.
var TraceDevice = op[TraceRequest, Trace]("POST /v1/devices/{ref}/trace", operators,
	"Find out why a device cannot reach a destination", readOnly, timeout(time.Minute))

// TraceRequest is the input of [TraceDevice].
type TraceRequest struct {
	// To is a host name, a device or an address, optionally with :443 for TCP, :udp/53 or :icmp. The default is icmp.
	To string `json:"to" required:"true" arg:"HOST[:PORT]"`
	// From is an address of the device, or of a host behind it. By default it is the device's address.
	From string `json:"from,omitempty" flag:"from ADDRESS" help:"source address, such as a host behind a branch (default: the device's address)"`
}

// Skipped is the result of a step of a [Trace] that does not apply, or that an earlier step has made impossible.
const Skipped = "skip"

// Trace is the result of [TraceDevice].
type Trace struct {
	// Steps has the checks device, login, file, dns, rule, exit and probe, in this order. Warn means that the step
	// could not be confirmed, and Skipped that it was not made.
	Steps   []Check `json:"steps"`
	Result  string  `json:"result"`  // the worst result of a step: one of OK, Warn or Fail
	Step    string  `json:"step"`    // the name of the first step with that result; "" for OK
	Summary string  `json:"summary"` // one line
	// the last few flows of the device that its present gateway has denied, the newest first
	Denied []Denial `json:"denied"`
}

// Denial counts the dropped packets of a device from one address to one address and port.
type Denial struct {
	From    string    `json:"from"`    // source address
	To      string    `json:"to"`      // destination address and port
	Packets uint64    `json:"packets"` // number of dropped packets
	Last    time.Time `json:"last"`    // when the last packet was dropped
	Why     string    `json:"why"`     // by the present rules
}
