package api

// These operations move a running gateway from another cluster into this one.
var (
	// ShowAdoptionCode returns the code with which another cluster can adopt this gateway. It generates a code if there is none
	// or Renew is set.
	ShowAdoptionCode = op[AdoptionCodeQuery, AdoptionCode]("POST /v1/adoption-code", admins,
		"Get the code with which this gateway can be adopted")
	// InspectGateway queries another gateway for what it would lose by adoption. That gateway verifies the code.
	InspectGateway = op[GatewayAt, Candidate]("POST /v1/candidates", admins, "Show what a gateway would lose by being adopted", untimed)
	// AddGateway makes another gateway leave its cluster and join this one. It returns when it has joined, or after a
	// minute.
	AddGateway = op[GatewayAt, AddedGateway]("POST /v1/gateways", admins, "Adopt a running gateway", untimed)
)

// AdoptionCodeQuery is the input of [ShowAdoptionCode].
type AdoptionCodeQuery struct {
	Renew bool `json:"renew" flag:"renew" help:"generate a new code and invalidate the old one"`
}

// AdoptionCode is the one-time code for adopting a gateway.
type AdoptionCode struct {
	Code        string `json:"code"`
	Mesh        string `json:"mesh"`        // the gateway's mesh address, host:port
	Fingerprint string `json:"fingerprint"` // ID of the gateway
}

// GatewayAt names another gateway and the code to adopt it with.
type GatewayAt struct {
	Address string `json:"address"` // mesh address, host[:port]
	Code    string `json:"code"`
	// Fingerprint is the one that InspectGateway returned. AddGateway requires it and talks to no other gateway.
	Fingerprint string `json:"fingerprint,omitempty"`
	Force       bool   `json:"force,omitempty"` // adopt even if other gateways are connected to it
}

// Candidate describes a gateway that may be adopted.
type Candidate struct {
	Fingerprint string `json:"fingerprint"`
	Name        string `json:"name"`
	Version     string `json:"version"`
	Cluster     string `json:"cluster"`   // the cluster that it would leave
	Devices     int    `json:"devices"`   // number of devices in that cluster
	Gateways    int    `json:"gateways"`  // number of gateways in that cluster, including itself
	Connected   int    `json:"connected"` // other gateways that are connected to it
}

// AddedGateway is a gateway that was asked to join.
type AddedGateway struct {
	Name   string `json:"name"`
	ID     string `json:"id"`     // its new ID
	Saved  string `json:"saved"`  // directory at that gateway with a copy of its old data
	Joined bool   `json:"joined"` // it has become a member
}
