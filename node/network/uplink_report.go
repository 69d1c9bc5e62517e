package network

import (
	"net/netip"
	"slices"
	"time"

	"github.com/fxamacker/cbor/v2"

	"gatemesh/node/api"
)

// uplinkReport is the heartbeat payload of a gateway that has a probe. It carries ages instead of times, so clocks need not
// agree.
type uplinkReport struct {
	To    netip.AddrPort `cbor:"1,keyasint"`
	State string         `cbor:"2,keyasint"`
	// Milliseconds since the start of the first and the last probe in the current run of successes; empty if the last probe
	// failed.
	Ages []uint16 `cbor:"3,keyasint,omitempty"`
}

const (
	maxUplinkReport = 128 // bytes
	maxAge          = time.Minute
)

func encodeUplink(to netip.AddrPort, h uplinkHistory, now time.Time) []byte {
	r := uplinkReport{To: to, State: h.state}
	if h.misses == 0 && !h.last.IsZero() {
		age := func(t time.Time) uint16 { return uint16(min(now.Sub(t), maxAge).Milliseconds()) }
		r.Ages = []uint16{age(h.first), age(h.last)}
	}
	b, _ := cbor.Marshal(r) // cannot fail for these types
	return b
}

// decodeUplink decodes a report, given its creation time. An empty or malformed report means that the gateway has no probe.
func decodeUplink(b []byte, made time.Time) (to netip.AddrPort, w witness) {
	var r uplinkReport
	states := []string{api.ProbeUnknown, api.ProbeAnswered, api.ProbeFailing, api.ProbeRecovering}
	if len(b) == 0 || len(b) > maxUplinkReport || cbor.Unmarshal(b, &r) != nil || !slices.Contains(states, r.State) {
		return to, w
	}
	if w.state = r.State; len(r.Ages) == 2 {
		w.first, w.last = made.Add(-time.Duration(r.Ages[0])*time.Millisecond), made.Add(-time.Duration(r.Ages[1])*time.Millisecond)
	}
	return r.To, w
}
