package api

// These operations move a running gateway from another cluster into this one.
var (
	// ShowAdoptionCode returns the code with which another cluster can adopt this gateway. It makes one if there is none,
	// or if the request asks for a new one.
	ShowAdoptionCode = op[AdoptionCodeQuery, AdoptionCode]("POST /v1/adoption-code", admins,
		"Get the code with which this gateway can be adopted")
	// InspectGateway asks another gateway, which checks the code, what it would lose.
	InspectGateway = op[GatewayAt, Candidate]("POST /v1/candidates", admins, "Ask a gateway what it would lose by being adopted", untimed)
	// AddGateway makes another gateway leave its cluster and join this one. It returns when it has joined, or after a
	// minute.
	AddGateway = op[GatewayAt, AddedGateway]("POST /v1/gateways", admins, "Adopt a running gateway", untimed)
)

// AdoptionCodeQuery asks for the code.
type AdoptionCodeQuery struct {
	Renew bool `json:"renew" flag:"renew" help:"make a new code; the old one becomes void"`
}

// AdoptionCode is a gateway's code.
type AdoptionCode struct {
	Code        string `json:"code"`
	Mesh        string `json:"mesh"`        // host:port of its mesh
	Fingerprint string `json:"fingerprint"` // ID of the gateway
}

// GatewayAt names another gateway and the code to adopt it with.
type GatewayAt struct {
	Address string `json:"address"` // host[:port] of its mesh
	Code    string `json:"code"`
	// Fingerprint is the one that InspectGateway returned. AddGateway requires it and talks to no other gateway.
	Fingerprint string `json:"fingerprint,omitempty"`
	Force       bool   `json:"force,omitempty"` // adopt it although other gateways are connected to it
}

// Candidate is a gateway that may be added.
type Candidate struct {
	Fingerprint string `json:"fingerprint"`
	Name        string `json:"name"`
	Version     string `json:"version"`
	Cluster     string `json:"cluster"`   // the one that it would leave
	Devices     int    `json:"devices"`   // added there
	Gateways    int    `json:"gateways"`  // of that cluster, itself included
	Connected   int    `json:"connected"` // other gateways that are connected to it
}

// AddedGateway is a gateway that was asked to join.
type AddedGateway struct {
	Name   string `json:"name"`
	ID     string `json:"id"`     // its new ID
	Saved  string `json:"saved"`  // directory at that gateway with a copy of its old data
	Joined bool   `json:"joined"` // it is a member by now
}
