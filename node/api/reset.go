package api

// ResetGateway moves this gateway's devices to others, ends its membership and stops it. The next start makes it a new
// gateway.
var ResetGateway = op[Reset, ResetDone]("POST /v1/reset", admins, "Take this gateway out of its cluster", untimed)

// Reset is a request to leave the cluster.
type Reset struct {
	Force bool `json:"force" flag:"force" help:"reset the gateway even if other gateways are connected"`
}

// ResetDone is the result of [ResetGateway].
type ResetDone struct {
	Cluster string `json:"cluster"` // the cluster that it left
	Saved   string `json:"saved"`   // directory where the next start puts a copy of its data
	Moved   int    `json:"moved"`   // devices that other gateways have reached
	Left    int    `json:"left"`    // devices that have not moved yet
	Told    int    `json:"told"`    // other gateways that were notified
}
