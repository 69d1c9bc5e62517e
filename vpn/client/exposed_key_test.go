package client

import (
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"slices"
	"testing"

	"gatemesh/internal/epoch"
	"gatemesh/internal/gateway"
	"gatemesh/vpn/client/control"
)

// chainsOfATheft returns the chain of a new cluster, that after a rotation to key{2}, and that after a renewal with key{3}.
func chainsOfATheft(t testing.TB) (first, rotated, renewed []byte) {
	identity := epoch.Secret{1}.SigningKey()
	secret := epoch.Secret{2}
	var chain epoch.Chain
	next := func(p epoch.Proposal) []byte {
		p.Issuer = epoch.KeyOf(identity)
		if p.Renews() {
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
		ClusterKey: k,
		Epochs:     chain,
		Pin:        control.Pin{sender},
		DNS:        []netip.Addr{netip.AddrFrom4([4]byte{10, 0, 0, sender})},
		Addresses:  []netip.Prefix{netip.MustParsePrefix("10.0.0.9/32")},
		Gateways:   []control.Gateway{{Endpoint: endpoint, TCP: endpoint}},
	}
}

// withClient calls save with a client that has the state s, and copies the resulting state back.
func withClient(t *testing.T, s *State, save func(*Client) error) error {
	a := &Client{log: slog.New(slog.DiscardHandler), store: &Store{dir: t.TempDir(), state: *s}}
	err := save(a)
	*s = a.store.State()
	return err
}

func viaTunnel(t *testing.T, s *State, c control.Config, under key) error {
	return withClient(t, s, func(a *Client) error {
		return a.saveConfig(c, func(s *State, verified control.Config) error { return s.receive(verified, under) })
	})
}

func viaPort(t *testing.T, s *State, c control.Config, under key) error {
	answer := control.DeviceAnswer{State: control.DeviceActive, Config: c}
	return withClient(t, s, func(a *Client) error { return a.saveAnswer(answer, under) })
}

func viaKeyRequest(t *testing.T, s *State, keys control.Keys) error {
	return withClient(t, s, func(a *Client) error { return a.saveKeys(keys, "192.0.2.66:1") })
}

// The client learns of a renewal while it verifies the configuration of a thief.
func TestVerificationLeavesTheStateUnlocked(t *testing.T) {
	first, rotated, renewed := chainsOfATheft(t)
	s := State{PrivateKey: key{9}, WorkingKey: key{1}, FileEndpoint: "192.0.2.1:1"}
	s.follow(configOf(1, key{1}, first))
	err := withClient(t, &s, func(a *Client) error {
		verify := func(s *State) error {
			if !a.store.mu.TryLock() {
				t.Fatal("the state is locked")
			}
			a.store.state.Config.Epochs = renewed
			a.store.mu.Unlock()
			_, err := s.verify(configOf(66, key{2}, rotated))
			return err
		}
		return a.saveVerified(verify, func(*State) error { return nil })
	})
	if !errors.Is(err, errOldEpoch) {
		t.Errorf("saveVerified after the chain has changed = %v, want %v", err, errOldEpoch)
	}
}

// Whoever has an old key can send the cluster's genuine chain with a configuration of their own.
func TestOldKeyDeliversOnlyTheChain(t *testing.T) {
	const member, thief = 1, 66
	first, rotated, renewed := chainsOfATheft(t)
	connected := State{PrivateKey: key{9}, WorkingKey: key{1}, FileEndpoint: "192.0.2.1:1"}
	connected.follow(configOf(member, key{1}, first))
	for name, deliver := range map[string]func(*State, control.Config) error{
		"tunnel": func(s *State, c control.Config) error { return viaTunnel(t, s, c, key{1}) },
		"device port": func(s *State, c control.Config) error {
			return viaPort(t, s, c, key{1})
		},
	} {
		for _, named := range []key{{1}, {3}} {
			s := connected
			if err := deliver(&s, configOf(thief, named, renewed)); err != nil {
				t.Fatal(err)
			}
			c := s.Config
			if c.DNS[0] != connected.Config.DNS[0] {
				t.Errorf("%s: the resolver is %v, want the member's %v", name, c.DNS[0], connected.Config.DNS[0])
			}
			if c.Pin != (control.Pin{member}) {
				t.Errorf("%s: the pin is that of sender %d, want the member's", name, c.Pin[0])
			}
			if !slices.Equal(c.Gateways, connected.Config.Gateways) {
				t.Errorf("%s: the gateways are %v, want the member's %v", name, c.Gateways, connected.Config.Gateways)
			}
			if tried, _ := s.plan(0); tried != (key{3}) {
				t.Errorf("%s: the search tries key %d first, want the new key 3", name, tried[0])
			}
			if err := viaTunnel(t, &s, configOf(2, key{3}, renewed), key{3}); err != nil || s.Config.Pin != (control.Pin{2}) {
				t.Errorf("%s: a configuration under the new key gives pin %d, %v; want pin 2", name, s.Config.Pin[0], err)
			}
			if len(s.Ports.Addresses) != 1 {
				t.Errorf("%s: the ports under the new key are %v, want only one", name, s.Ports.Addresses)
			}
		}
		s := connected
		if err := deliver(&s, configOf(2, key{2}, rotated)); err != nil || s.Config.Pin != (control.Pin{2}) {
			t.Errorf("%s: a configuration after a mere rotation gives pin %d, %v; want pin 2", name, s.Config.Pin[0], err)
		}
	}
}

// A thief holds back the answer of its device port until the client has connected under the new key.
func TestLateAnswerUnderAnOldPin(t *testing.T) {
	first, _, renewed := chainsOfATheft(t)
	s := State{PrivateKey: key{9}, WorkingKey: key{1}, FileEndpoint: "192.0.2.1:1"}
	s.follow(configOf(1, key{1}, first))
	asked := s.Ports.Key
	if err := viaTunnel(t, &s, configOf(2, key{3}, renewed), key{3}); err != nil {
		t.Fatal(err)
	}
	s.WorkingKey = key{3}
	want := s.Config.DNS[0]
	err := viaPort(t, &s, configOf(66, key{3}, renewed), asked)
	if err != nil || s.Config.DNS[0] != want {
		t.Errorf("the thief's late answer gives the resolver %v, %v; want %v as before", s.Config.DNS, err, want)
	}
}

func TestNoConfigurationHidesKnownPorts(t *testing.T) {
	var s State
	for sender := range byte(2 * maxKnownPorts) {
		s.follow(configOf(sender+1, key{1}, nil))
	}
	if pin, _ := s.portPin(); pin != (control.Pin{1}) {
		t.Errorf("the pin is that of sender %d, want that of the first", pin[0])
	}
	if got := s.Ports.Addresses; len(got) != maxKnownPorts || got[0] != "192.0.2.1:1" {
		t.Errorf("the known ports are %v, want %d, beginning with that of the first sender", got, maxKnownPorts)
	}
}

// A pool replaces its gateways again and again, and then a thief lists ports of its own.
func TestLivePortsAreKnownAfterManyReplacements(t *testing.T) {
	var s State
	var silent silentRounds
	rounds := func(answered ...string) {
		for range maxSilentRounds {
			silent = silent.after(s.portAddresses(), answered)
			s.replaceSilentPorts(silent)
		}
	}
	port := func(n byte) string { return configOf(n, key{}, nil).Gateways[0].TCP }
	const honest = 100
	for n := byte(1); n <= honest; n++ {
		s.follow(configOf(n, key{1}, nil))
		rounds(port(n))
	}
	for n := byte(honest + 1); n < 200; n++ {
		s.follow(configOf(n, key{1}, nil))
		rounds() // the client is offline
		rounds(port(honest), port(n))
	}
	if all := s.Ports.Addresses; !slices.Contains(all, port(honest)) || all[keptPorts-1] != port(keptPorts) {
		t.Errorf("the known ports are %v, want the first %d and %s", all, keptPorts, port(honest))
	}
}

// A thief knows a key that is newer than the client's, and lists only its own port under that key.
func TestNewKeyHidesNoKnownPorts(t *testing.T) {
	first, rotated, _ := chainsOfATheft(t)
	s := State{PrivateKey: key{9}, WorkingKey: key{1}, FileEndpoint: "192.0.2.1:1"}
	s.follow(configOf(1, key{1}, first))
	if err := viaTunnel(t, &s, configOf(66, key{2}, rotated), key{1}); err != nil || !slices.Contains(s.Ports.all(), "192.0.2.1:1") {
		t.Errorf("after the thief's configuration the known ports are %v, %v; want 192.0.2.1:1 among them", s.Ports.all(), err)
	}
}

// The stolen gateway's side of a partition has made key{2}, while the other side has evicted that gateway and made key{3}.
func TestKeyFromBesideAnEvictionIsExposed(t *testing.T) {
	first, rotated, _ := chainsOfATheft(t)
	chain, _ := epoch.Load(first)
	identity := epoch.Secret{1}.SigningKey()
	p := epoch.Proposal{Issuer: epoch.KeyOf(identity), Renewal: epoch.Hash{2}, WireGuard: epoch.Key{3}}
	p.Members = []gateway.ID{p.IssuerID()}
	chain, err1 := chain.Append(epoch.Issue(chain.Draft(p, epoch.Secret{2}), epoch.Metadata{}, identity))
	chain, _, err2 := chain.Merge(rotated)
	if err := errors.Join(err1, err2); err != nil || len(chain.WireGuardKeys()) != 2 {
		t.Fatalf("the merged chain announces %v, %v; want two keys", chain.WireGuardKeys(), err)
	}
	s := State{PrivateKey: key{9}, WorkingKey: key{2}, FileEndpoint: "192.0.2.1:1"}
	s.follow(configOf(1, key{2}, rotated))
	if err := viaTunnel(t, &s, configOf(66, key{2}, chain.Encode()), key{2}); err != nil || s.Config.ClusterKey != (key{3}) {
		t.Fatalf("the thief's configuration gives key %d, %v; want key 3", s.Config.ClusterKey[0], err)
	}
	if got := s.Config.DNS[0]; got.As4()[3] != 1 {
		t.Errorf("the resolver is %v, want that of sender 1 as before", got)
	}
}

// A device has only an enrol key, and asks a server that it cannot authenticate.
func TestEnrolKeyLeadsOnlyAlongItsChain(t *testing.T) {
	first, rotated, renewed := chainsOfATheft(t)
	stranger := epoch.Secret{7}.SigningKey()
	p := epoch.Proposal{Issuer: epoch.KeyOf(stranger), Renewal: epoch.Hash{7}, WireGuard: epoch.Key{7}}
	p.Members = []gateway.ID{p.IssuerID()}
	foreign, err := epoch.Chain{}.Append(epoch.Issue(epoch.Chain{}.Draft(p, epoch.Secret{7}), epoch.Metadata{}, stranger))
	if err != nil {
		t.Fatal(err)
	}
	altered := slices.Clone(rotated)
	altered[len(first)-1] ^= 1
	for name, c := range map[string]struct {
		created, answered []byte // the chain when the enrol key was created, and in the server's answer
		had, named        key    // the cluster key in the enrol key, and in the answer
		trusted           bool
	}{
		"a rotation":                    {first, rotated, key{1}, key{2}, true},
		"a rotation and a renewal":      {first, renewed, key{1}, key{3}, true},
		"an altered signature":          {first, altered, key{1}, key{2}, false},
		"an unsigned key":               {first, rotated, key{1}, key{7}, false},
		"a replaced key":                {first, renewed, key{1}, key{2}, false},
		"the exposed key of the image":  {first, renewed, key{1}, key{1}, false},
		"a chain from before the image": {renewed, rotated, key{3}, key{2}, false},
		"the chain of another cluster":  {first, foreign.Encode(), key{1}, key{7}, false},
		"no chain, and an unsigned key": {first, nil, key{1}, key{7}, false},
	} {
		t.Run(name, func(t *testing.T) {
			chain, _ := epoch.Load(c.created)
			s := State{Enrolment: enrolment{Key: control.EnrolKey{WireGuard: c.had, Epochs: [][32]byte{chain.Heads()[0]}}}}
			err := viaKeyRequest(t, &s, control.Keys{Epochs: c.answered, ClusterKey: c.named, Pin: control.Pin{66}})
			if pin, _ := s.portPin(); (pin == control.Pin{66}) != c.trusted {
				t.Errorf("saveKeys = %v and leaves pin %d, want the server's pin 66: %t", err, pin[0], c.trusted)
			}
		})
	}
}

// FuzzReceiveKeys checks that no bytes make a client trust a key that its chain has not signed.
func FuzzReceiveKeys(f *testing.F) {
	first, rotated, renewed := chainsOfATheft(f)
	f.Add(rotated, true)
	f.Add(renewed, false)
	chain, _ := epoch.Load(first)
	f.Fuzz(func(t *testing.T, epochs []byte, configured bool) {
		s := State{Enrolment: enrolment{Key: control.EnrolKey{WireGuard: key{1}, Epochs: [][32]byte{chain.Heads()[0]}}}}
		if configured {
			s.follow(configOf(1, key{1}, first))
		}
		if viaKeyRequest(t, &s, control.Keys{Epochs: epochs, ClusterKey: key{7}, Pin: control.Pin{66}}) == nil {
			t.Error("saveKeys accepts a key that the chain has not signed")
		}
	})
}
