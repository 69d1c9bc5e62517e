package api

import "net/netip"

// ShowDNS returns the DNS state. It queries each resolver, and so takes up to 2 s.
var ShowDNS = op[None, DNS]("GET /v1/dns", viewers, "Show the name servers, and test the resolvers")

// DNS is the state of the in-tunnel and public name servers, as this gateway sees it.
type DNS struct {
	Inside    bool         `json:"inside"`    // the gateways answer inside the tunnel
	Domain    string       `json:"domain"`    // of devices and gateways
	Addresses []netip.Addr `json:"addresses"` // name server addresses for devices
	Resolvers []string     `json:"resolvers"` // [DOMAIN=]ADDRESS[:PORT]; the fallback is each gateway's system resolver

	PublicName      string       `json:"public_name"`      // "": none
	PublicPort      uint16       `json:"public_port"`      // port in device configurations
	PublicAddresses []netip.Addr `json:"public_addresses"` // what PublicName resolves to now, best first
	Servers         []NameServer `json:"servers"`
	Records         []string     `json:"records"` // lines for the parent zone's file

	Checks []Check `json:"checks"`
}

// NameServer is a gateway that answers for the public name.
type NameServer struct {
	Gateway string `json:"gateway"` // its name
	Listen  string `json:"listen"`  // its --dns
}
