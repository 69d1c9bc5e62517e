package api

// Roles of a gateway.
const (
	Active  = "active"
	Standby = "standby" // serves devices only while no active gateway has room
)

// States of the probe of a gateway.
const (
	ProbeUnknown    = "unknown" // it has not tried yet, or is not alive
	ProbeAnswered   = "answered"
	ProbeFailing    = "failing"
	ProbeRecovering = "recovering" // answered again, for less than 10 s
)

// These operations change any gateway from any other. A ref is a name, an ID, or the unambiguous beginning of an ID.
var (
	ChangeGateway = op[GatewayChange, Gateway]("PATCH /v1/gateways/{ref}", admins, "Change a gateway", conditional)
	// SetRole makes a gateway active or standby.
	SetRole = op[RoleChange, RoleChanged]("POST /v1/gateways/{ref}/role", admins, "Make a gateway active or standby")
	// RemoveGateway ends the membership of a gateway that is gone, for good. It refuses one that is alive, and replaces
	// no key.
	RemoveGateway = op[None, RemovedGateway]("DELETE /v1/gateways/{ref}", admins, "Remove a dead gateway")
)

// RemovedGateway is a gateway that is a member no longer.
type RemovedGateway struct {
	Name string `json:"name"`
	ID   string `json:"id"`
}

// GatewayChange changes the fields that are not nil.
type GatewayChange struct {
	Public   *string `json:"public,omitempty" flag:"public HOST:PORT" help:"address that devices connect to"`
	Name     *string `json:"name,omitempty" flag:"name NEWNAME" help:"new name"`
	Capacity *int    `json:"capacity,omitempty" flag:"capacity N" help:"devices to serve at most"`
	Site     *string `json:"site,omitempty" flag:"site SITE" help:"where it stands, or none" empty:"none"` // "": none
	// Probe is as in Gateway. The answer waits up to 3 s for its ProbeState.
	Probe *string `json:"probe,omitempty" flag:"probe ADDRESS[:PORT]" help:"a host behind it that it pings, or connects to by TCP; or none" empty:"none"`
	// NoNAT are the sources that it does not masquerade: prefixes, separated by commas; "": none.
	NoNAT *string `json:"no_nat,omitempty" flag:"no-nat PREFIX,…" help:"addresses of devices that it does not masquerade, or none" empty:"none"`
}

// RoleChange is the wanted role.
type RoleChange struct {
	Role  string `json:"role"` // Active or Standby
	Force bool   `json:"force" flag:"force" help:"ignore what prevents it; a warning says what that is"`
}

// RoleChanged is the result.
type RoleChanged struct {
	Gateway Gateway `json:"gateway"`
	Warning string  `json:"warning"` // what Force has ignored; "" for nothing
}
