package api

// VirtualAddress is an address that one gateway at a time holds.
type VirtualAddress struct {
	Address string   `json:"address"`
	Holder  string   `json:"holder"` // name of a gateway; "": none that is connected
	Next    []string `json:"next"`   // the gateways that would take it, in that order
}
