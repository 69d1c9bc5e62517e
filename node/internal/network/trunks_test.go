package network

import (
	"slices"
	"testing"

	"gatemesh/cluster"
	"gatemesh/vpn"
)

func TestTrunkSecrets(t *testing.T) {
	for _, c := range []struct {
		name                            string
		valid, reported, previous, want []byte // each byte stands for a key
	}{
		{name: "no key"},
		{name: "the first key, which no member reports", valid: []byte{1}, want: []byte{1}},
		{name: "the member has not reported the new key", valid: []byte{2, 1}, want: []byte{1, 2}},
		{name: "the member has reported only the old key", valid: []byte{3, 2}, reported: []byte{2}, previous: []byte{2}, want: []byte{2, 3}},
		{name: "the member has the new key", valid: []byte{2, 1}, reported: []byte{1, 2}, previous: []byte{1, 2}, want: []byte{2, 1}},
		{name: "the old key is removed", valid: []byte{2}, reported: []byte{2}, previous: []byte{1, 2}, want: []byte{2}},
		{name: "the member has missed the removal", valid: []byte{3}, reported: []byte{1}, previous: []byte{1, 2}, want: []byte{1, 3}},
		{name: "the member has a key that is unknown here", valid: []byte{1}, reported: []byte{1, 2}, previous: []byte{1}, want: []byte{1}},
	} {
		var keys []cluster.SharedKey
		for _, n := range c.valid {
			keys = append(keys, cluster.SharedKey{ID: cluster.KeyID{n}, Secret: vpn.Key{n}})
		}
		var reported cluster.KeyStatus
		for _, n := range c.reported {
			reported.Accepts = append(reported.Accepts, cluster.KeyID{n})
		}
		var previous []vpn.Key
		for _, n := range c.previous {
			previous = append(previous, vpn.Key{n})
		}
		var got []byte
		for _, secret := range trunkSecrets(keys, reported, previous) {
			got = append(got, secret[0])
		}
		if !slices.Equal(got, c.want) {
			t.Errorf("%s: trunkSecrets = %v, want %v", c.name, got, c.want)
		}
	}
}
