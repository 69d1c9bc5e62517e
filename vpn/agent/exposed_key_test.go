package agent

import (
	"fmt"
	"net/netip"
	"slices"
	"testing"

	"gatemesh/internal/epoch"
	"gatemesh/internal/gateway"
	"gatemesh/vpn/agent/control"
)

// chainsOfATheft returns the chain of a new cluster, that after a rotation to key{2}, and that after a renewal with key{3}.
func chainsOfATheft(t *testing.T) (first, rotated, renewed []byte) {
	identity, secret := epoch.Secret{1}.SigningKey(), epoch.Secret{2}
	var chain epoch.Chain
	next := func(p epoch.Proposal) []byte {
		if p.Issuer = epoch.KeyOf(identity); p.Renews() {
			p.Members = []gateway.ID{p.IssuerID()}
		}
		var err error
		if chain, err = chain.Append(epoch.Issue(chain.Draft(p, secret), epoch.Metadata{}, identity)); err != nil {
			t.Fatal(err)
		}
		return chain.Encode()
	}
	first = next(epoch.Proposal{Renewal: epoch.Hash{1}})
	rotated = next(epoch.Proposal{WireGuard: epoch.Key{2}})
	return first, rotated, next(epoch.Proposal{Renewal: epoch.Hash{2}, WireGuard: epoch.Key{3}})
}

// configOf returns a configuration in which the resolver, the pin and the gateway depend on the sender.
func configOf(sender byte, k key, chain []byte) control.Config {
	endpoint := fmt.Sprintf("192.0.2.%d:1", sender)
	return control.Config{
		ClusterKey: k, Epochs: chain, Pin: control.Pin{sender}, DNS: []netip.Addr{netip.AddrFrom4([4]byte{10, 0, 0, sender})},
		Addresses: []netip.Prefix{netip.MustParsePrefix("10.0.0.9/32")}, Gateways: []control.Gateway{{Endpoint: endpoint, TCP: endpoint}},
	}
}

// Whoever has an old key can send the cluster's genuine chain with a configuration of their own.
func TestOldKeyDeliversOnlyTheChain(t *testing.T) {
	const member, thief = 1, 66
	first, rotated, renewed := chainsOfATheft(t)
	connected := State{PrivateKey: key{9}, WorkingKey: key{1}, FileEndpoint: "192.0.2.1:1"}
	connected.follow(configOf(member, key{1}, first))
	for name, deliver := range map[string]func(*State, control.Config) error{
		"tunnel": func(s *State, c control.Config) error { return s.receive(c, key{1}) },
		"device port": func(s *State, c control.Config) error {
			return s.receiveAnswer(control.DeviceAnswer{State: control.DeviceActive, Config: c}, key{1})
		},
	} {
		for _, named := range []key{{1}, {3}} {
			s := connected
			if err := deliver(&s, configOf(thief, named, renewed)); err != nil {
				t.Fatal(err)
			}
			c := s.Config
			if c.DNS[0] != connected.Config.DNS[0] || c.Pin != (control.Pin{member}) || !slices.Equal(c.Gateways, connected.Config.Gateways) {
				t.Errorf("%s: follows the thief: %+v", name, c)
			}
			if tried, _ := s.plan(0); tried != (key{3}) {
				t.Errorf("%s: tries key %d first", name, tried[0])
			}
			if err := s.receive(configOf(2, key{3}, renewed), key{3}); err != nil || s.Config.Pin != (control.Pin{2}) || len(s.Ports.Addresses) != 1 {
				t.Errorf("%s: under the new key: %+v, %v", name, s, err)
			}
		}
		s := connected
		if err := deliver(&s, configOf(2, key{2}, rotated)); err != nil || s.Config.Pin != (control.Pin{2}) {
			t.Errorf("%s: after a mere rotation: %+v, %v", name, s.Config, err)
		}
	}
}

// A thief holds back the answer of its device port until the client has connected under the new key.
func TestLateAnswerUnderAnOldPin(t *testing.T) {
	first, _, renewed := chainsOfATheft(t)
	s := State{PrivateKey: key{9}, WorkingKey: key{1}, FileEndpoint: "192.0.2.1:1"}
	s.follow(configOf(1, key{1}, first))
	asked := s.Ports.Key
	if err := s.receive(configOf(2, key{3}, renewed), key{3}); err != nil {
		t.Fatal(err)
	}
	s.WorkingKey = key{3}
	want := s.Config.DNS[0]
	err := s.receiveAnswer(control.DeviceAnswer{State: control.DeviceActive, Config: configOf(66, key{3}, renewed)}, asked)
	if err != nil || s.Config.DNS[0] != want {
		t.Errorf("follows the thief: %+v, %v", s.Config, err)
	}
}

func TestNoConfigurationHidesKnownPorts(t *testing.T) {
	var s State
	for sender := range byte(2 * maxKnownPorts) {
		s.follow(configOf(sender+1, key{1}, nil))
	}
	if pin, _ := s.devicePort(); pin != (control.Pin{1}) || len(s.Ports.Addresses) != maxKnownPorts || s.Ports.Addresses[0] != "192.0.2.1:1" {
		t.Errorf("%+v", s.Ports)
	}
}
