package api

// ShowAddress returns the parts of [Status] that say whether devices can reach this gateway. Unlike ShowStatus, it costs
// the same in a cluster of any size.
var ShowAddress = op[None, AddressStatus]("GET /v1/status/address", staff, "Check the address of this gateway")

// AddressStatus is the output of [ShowAddress].
type AddressStatus struct {
	PrivateEndpoint string  `json:"private_endpoint"` // see Status.PrivateEndpoint
	Container       bool    `json:"container"`        // see Status.Container
	Problems        []Check `json:"problems"`         // what is wrong with the address
}
