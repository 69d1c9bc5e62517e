package api

// Roles of a gateway.
const (
	Active  = "active"
	Standby = "standby" // serves devices only while no active gateway has room
)

// States of the probe of a gateway.
const (
	ProbeUnknown    = "unknown" // not probed yet, or the gateway is not alive
	ProbeAnswered   = "answered"
	ProbeFailing    = "failing"
	ProbeRecovering = "recovering" // answered again, for less than 10 s
)

// These operations change a gateway and can be called at any gateway. A ref is a name, an ID, or a unique ID prefix.
var (
	ChangeGateway = op[GatewayChange, Gateway]("PATCH /v1/gateways/{ref}", admins, "Change a gateway", conditional)
	// SetRole makes a gateway active or standby.
	SetRole = op[RoleChange, RoleChanged]("POST /v1/gateways/{ref}/role", admins, "Make a gateway active or standby")
	// RemoveGateway permanently removes a dead gateway from the cluster. It refuses a live gateway, and replaces no key.
	RemoveGateway = op[None, RemovedGateway]("DELETE /v1/gateways/{ref}", admins, "Remove a dead gateway")
)

// RemovedGateway is the result of [RemoveGateway].
type RemovedGateway struct {
	Name string `json:"name"`
	ID   string `json:"id"`
}

// GatewayChange changes the fields that are not nil.
type GatewayChange struct {
	Public   *string `json:"public,omitempty" flag:"public HOST:PORT" help:"address that devices connect to"`
	Name     *string `json:"name,omitempty" flag:"name NEWNAME" help:"new name"`
	Capacity *int    `json:"capacity,omitempty" flag:"capacity N" help:"maximum number of devices to serve"`
	Site     *string `json:"site,omitempty" flag:"site SITE" help:"the gateway's site, or none" empty:"none"` // "": none
	// Probe is as in Gateway. The response waits up to 3 s for the first probe result.
	Probe *string `json:"probe,omitempty" flag:"probe ADDRESS[:PORT]" help:"host behind the gateway to check by ping, or by TCP with a port; or none" empty:"none"`
	// NoNAT lists the source prefixes that the gateway does not masquerade, separated by commas; "": none.
	NoNAT *string `json:"no_nat,omitempty" flag:"no-nat PREFIX,…" help:"device addresses that the gateway does not masquerade, or none" empty:"none"`
}

// RoleChange is the input of [SetRole].
type RoleChange struct {
	Role  string `json:"role"` // Active or Standby
	Force bool   `json:"force" flag:"force" help:"change the role even if a check fails; a warning names the problem"`
}

// RoleChanged is the result of [SetRole].
type RoleChanged struct {
	Gateway Gateway `json:"gateway"`
	Warning string  `json:"warning"` // the obstacle that Force overrode, or ""
}
