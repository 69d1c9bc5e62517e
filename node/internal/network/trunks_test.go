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
		{"no key", nil, nil, nil, nil},
		{"the first key, which no member reports", []byte{1}, nil, nil, []byte{1}},
		{"the member has not reported the new key", []byte{2, 1}, nil, nil, []byte{1, 2}},
		{"the member has reported only the old key", []byte{3, 2}, []byte{2}, []byte{2}, []byte{2, 3}},
		{"the member has the new key", []byte{2, 1}, []byte{1, 2}, []byte{1, 2}, []byte{2, 1}},
		{"the old key is removed", []byte{2}, []byte{2}, []byte{1, 2}, []byte{2}},
		{"the member has missed the removal", []byte{3}, []byte{1}, []byte{1, 2}, []byte{1, 3}},
		{"the member has a key that is unknown here", []byte{1}, []byte{1, 2}, []byte{1}, []byte{1}},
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
			t.Errorf("%s: secrets %v, want %v", c.name, got, c.want)
		}
	}
}
