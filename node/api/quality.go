package api

import (
	"math"
	"time"
)

// PingDevice has the gateway that serves a device send it ICMP echo requests, and changes nothing. It takes 1 to 15 s.
var PingDevice = op[None, Ping]("POST /v1/devices/{ref}/ping", operators, "Ping a device from its gateway",
	timeout(PingTimeout+5*time.Second), readOnly)

// PingTimeout is how long a gateway works on a PingDevice at most.
const PingTimeout = 25 * time.Second

// Line is what a gateway has learned about the line to a device without sending anything. Loss towards the device
// cannot be known that way; see [PingDevice] and [Quality].
type Line struct {
	Packets   uint64  `json:"packets"`                 // sent by the device, according to WireGuard's counters
	Lost      uint64  `json:"lost"`                    // the part of Packets that has not arrived
	Loss      float64 `json:"loss_percent"`            // Lost as a percentage of Packets
	RoundTrip float64 `json:"round_trip_ms,omitempty"` // of a handshake; 0: none was measured
}

// LineOf returns the Line for the given counts and round trip.
func LineOf(packets, lost uint64, roundTrip time.Duration) Line {
	l := Line{Packets: packets, Lost: min(lost, packets), RoundTrip: Milliseconds(roundTrip)}
	if packets > 0 {
		l.Loss = math.Round(float64(l.Lost)/float64(packets)*10_000) / 100
	}
	return l
}

// Milliseconds returns a round trip in milliseconds, rounded up to a tenth.
func Milliseconds(d time.Duration) float64 { return math.Ceil(max(d, 0).Seconds()*10_000-1e-6) / 10 }

// IsLossy reports whether the loss is high enough to slow TCP down, and too frequent to be chance.
func (l Line) IsLossy() bool { return l.Lost >= 10 && l.Loss >= 2 }

// Quality describes the line to a connected device now: the loss of the last 30 to 60 s, and the round trip of the last
// handshake. Device.Reach and Device.Endpoint describe the path.
type Quality struct {
	Line
	MTU int `json:"mtu"` // inside the tunnel, in bytes, as configured
	// DownloadLoss is the percentage of packets to the device that were lost in the last 10 minutes; nil: unknown. It is
	// estimated from pings, which a gateway sends to watched devices while its metrics are read.
	DownloadLoss *float64 `json:"download_loss_percent"`
}

// Ping is the result of [PingDevice]. A ping is lost if the request or the reply is lost.
type Ping struct {
	Device     string    `json:"device"`         // the device's name
	Gateway    string    `json:"gateway"`        // the gateway that sent the pings
	Sent       int       `json:"sent"`           // small pings
	RoundTrips []float64 `json:"round_trips_ms"` // one for each small ping that was answered, the shortest first
	MTU        int       `json:"mtu"`            // as in Quality
	// the size in bytes of the largest ping that was answered, at most MTU; 0: none
	Largest int    `json:"largest"`
	Finding string `json:"finding"` // what is wrong; "": nothing
	Hint    string `json:"hint"`    // what to do about Finding
}
