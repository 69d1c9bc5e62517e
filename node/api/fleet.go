package api

// ListFleet returns one summary of all devices, one for each tag in alphabetical order, and one of the devices without
// a tag. It omits empty groups, and the last group if no device has a tag. The figures may be some seconds old.
var ListFleet = list[None, TagSummary]("GET /v1/fleet", staff, "Summarize the devices by tag")

// NoTag stands for the devices without a tag, in a [TagSummary] and a [DeviceQuery]. It is no valid tag.
const NoTag = "-"

// TagSummary describes the devices with one tag. A device counts for each of its tags.
type TagSummary struct {
	Tag       string `json:"tag"`        // "": all devices; "-": the devices without a tag
	Devices   int    `json:"devices"`    // connected or not
	Connected int    `json:"connected"`  // devices in the state "connected"
	Silent    int    `json:"silent"`     // devices in the state "silent"
	NeedsFile int    `json:"needs_file"` // devices in the state "needs-file"
	// sent by the connected devices in the last 30 to 60 s; 0: the loss is unknown
	Packets   uint64  `json:"packets"`
	Loss      float64 `json:"loss_percent"`  // the share of Packets that has not arrived
	Lossy     bool    `json:"lossy"`         // the loss is high enough to slow TCP down, and is no chance
	RoundTrip float64 `json:"round_trip_ms"` // the median of the connected devices; 0: none was measured
	// the four most common versions of our client, the most common first
	Versions      []Facet `json:"versions"`
	OtherVersions int     `json:"other_versions"` // devices that run our client in a version that Versions omits
}
