package core

import (
	"testing"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/node/internal/peers"
)

// Whether a device can use a gateway's address depends on the kind of that address, and on where the device is.
func TestAllowsDirect(t *testing.T) {
	positions := [...]position{ // the columns of the table
		{},
		{privateSource: true},
		{privateSource: true, hasMapping: true},
		{privateEndpoint: true, privateSource: true},
	}
	for kind, want := range map[peers.AddressKind][len(positions)]bool{
		0:                                  {true, true, true, true},
		PrivateAddress:                     {false, false, false, true},
		PrivateAddress | TranslatedAddress: {false, false, false, false},
		TranslatedAddress:                  {false, false, true, true},
		TranslatedAddress | OneToOneNAT:    {true, false, true, true},
	} {
		for i, p := range positions {
			if got := addressWorks(kind, p); got != want[i] {
				t.Errorf("addressWorks(%03b, %+v) = %t, want %t", kind, p, got, want[i])
			}
		}
	}
}

// A device's file tells whether the device sends to a load balancer.
func TestSendsTo(t *testing.T) {
	const (
		own    = "192.0.2.1:51820"   // of one gateway
		shared = "192.0.2.100:51820" // of the balancer
		name   = "vpn.example.org:51820"
	)
	client := new(model.Client)
	first := gateway.ID{1}
	for what, c := range map[string]struct {
		file      model.DeviceFile
		preferred string
		want      bool
	}{
		"imported":                     {},
		"older file":                   {model.DeviceFile{Endpoint: own, Gateway: first}, shared, false},
		"the shared address":           {model.DeviceFile{Endpoint: shared}, "", true},
		"public name":                  {model.DeviceFile{Endpoint: name}, "", true},
		"client":                       {model.DeviceFile{Endpoint: own, Gateway: first, Client: client}, "", true},
		"client with --endpoint":       {model.DeviceFile{Endpoint: own, Client: client}, "", false},
		"client with this balancer":    {model.DeviceFile{Endpoint: own, Client: client}, shared, true},
		"client with another balancer": {model.DeviceFile{Client: client}, own, false},
	} {
		if got := sendsTo(Balancer{Address: shared}, &c.file, c.preferred, "vpn.example.org"); got != c.want {
			t.Errorf("%s: sendsTo = %v, want %v", what, got, c.want)
		}
	}
}
