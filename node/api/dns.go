package api

import "net/netip"

// ShowDNS asks each resolver, and so takes up to 2 s.
var ShowDNS = op[None, DNS]("GET /v1/dns", viewers, "Show the name servers, and ask the resolvers")

// DNS is the state of both name servers, as this gateway sees it.
type DNS struct {
	Inside    bool         `json:"inside"`    // the gateways answer inside the tunnel
	Domain    string       `json:"domain"`    // of devices and gateways
	Addresses []netip.Addr `json:"addresses"` // at which devices ask
	Resolvers []string     `json:"resolvers"` // [DOMAIN=]ADDRESS[:PORT]; where none applies, each gateway asks its host's

	PublicName      string       `json:"public_name"`      // "": none
	PublicPort      uint16       `json:"public_port"`      // in the files of devices
	PublicAddresses []netip.Addr `json:"public_addresses"` // to which it leads now, best first
	Servers         []NameServer `json:"servers"`
	Records         []string     `json:"records"` // lines for the parent zone's file

	Checks []Check `json:"checks"`
}

// NameServer is a gateway that answers for the public name.
type NameServer struct {
	Gateway string `json:"gateway"` // its name
	Listen  string `json:"listen"`  // its --dns
}
