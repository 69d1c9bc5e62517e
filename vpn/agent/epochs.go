package agent

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"gatemesh/internal/epoch"
	"gatemesh/internal/loop"
	"gatemesh/vpn/agent/control"
)

// An evicted gateway still has the cluster's old WireGuard key, so a handshake does not prove that a gateway is a member. The client
// therefore keeps the chain of epochs from its first configuration, which pins the cluster's signing key, and only ever extends it.
//
// Every device can read the chain, so a chain vouches for a key, but not for the configuration around it. And a gateway that
// withholds a new epoch looks like any other. So the client also asks gateways that it knew earlier, outside the tunnel.

var (
	errOldEpoch    = errors.New("the gateway lacks an eviction or a replacement of keys that this client has seen")
	errUnsignedKey = errors.New("the cluster's signing key has not signed the new WireGuard key")
)

// verify returns a configuration with the chain that the client is to keep, or an error if the client must not follow the
// configuration at all.
func (s *State) verify(c control.Config) (control.Config, error) {
	pinned, err := epoch.Load(s.Config.Epochs)
	if err != nil {
		return c, fmt.Errorf("the saved epochs: %w", err)
	}
	chain, ignored, err := pinned.Merge(c.Epochs)
	if err == nil && len(ignored) > 0 {
		err = ignored[0].Reason
	}
	theirs, malformed := epoch.Load(c.Epochs)
	if err := errors.Join(err, malformed); err != nil {
		return c, fmt.Errorf("an epoch of the gateway: %w", err)
	}
	if slices.ContainsFunc(chain.Renewals(), func(e *epoch.Epoch) bool { return theirs.Find(e.ID) == nil }) {
		return c, errOldEpoch
	}
	known := c.ClusterKey == s.Config.ClusterKey || s.Config.ClusterKey == [32]byte{} // the enrol key's pin vouches for a first key
	if !known && !slices.Contains(chain.WireGuardKeys(), c.ClusterKey) {
		return c, errUnsignedKey
	}
	c.Epochs = chain.Encode()
	return c, nil
}

// isExposed reports whether a chain has replaced a WireGuard key because a thief may have it: the chain announces another key, and has a
// renewal that is newer than k.
func isExposed(k key, encoded []byte) bool {
	chain, _ := epoch.Load(encoded) // verify has accepted it
	if current := chain.WireGuardKeys(); len(current) == 0 || slices.Contains(current, epoch.Key(k)) {
		return false
	}
	return slices.ContainsFunc(chain.Renewals(), func(r *epoch.Epoch) bool {
		return len(r.Parents) > 0 && !slices.ContainsFunc(chain.All(), func(e *epoch.Epoch) bool {
			return e.WireGuard == epoch.Key(k) && e.Follows(r.ID)
		})
	})
}

// receive verifies and follows a configuration that has come through the tunnel under the given cluster key. On error s is unchanged.
func (s *State) receive(c control.Config, under key) error {
	c, err := s.verify(c)
	if err != nil {
		return fmt.Errorf("refuse the configuration: %w", err)
	}
	next := *s
	if isExposed(under, c.Epochs) {
		next.followChain(c)
	} else {
		next.follow(c)
	}
	if err := next.validate(); err != nil { // the next start would reject this state
		return fmt.Errorf("the gateway's configuration: %w", err)
	}
	*s = next
	return nil
}

// followChain takes only what is signed from a verified configuration: the chain, and the key that replaces an exposed key.
func (s *State) followChain(c control.Config) {
	s.Config.Epochs = c.Epochs
	if !isExposed(s.Config.ClusterKey, c.Epochs) {
		return
	}
	chain, _ := epoch.Load(c.Epochs) // verify has accepted it
	announced := chain.WireGuardKeys()
	s.Config.ClusterKey = announced[max(0, slices.Index(announced, c.ClusterKey))]
}

// followChainAtPort is followChain for an answer of a device port. The client may know none of the gateways that have the new key, so it
// adds the listed endpoints to those that it tries. A handshake shows whether they are genuine.
func (s *State) followChainAtPort(c control.Config) {
	if s.followChain(c); isExposed(s.WorkingKey, c.Epochs) {
		former := distinct(slices.Concat(endpointsOf(c.Gateways), s.Former))
		s.Former = former[:min(len(former), maxFormer)]
	}
}

// maxKnownPorts limits knownPorts.Addresses.
const maxKnownPorts = 16

// knownPorts are the device ports that configurations have listed since the cluster key last changed. No configuration under that
// key can remove a port or change the pin, so a stolen gateway cannot hide the others.
type knownPorts struct {
	Key       key         `json:"key"`
	Pin       control.Pin `json:"pin"`
	Addresses []string    `json:"addresses,omitempty"` // HOST:PORT, oldest first
}

// add records the ports of a configuration.
func (p *knownPorts) add(c control.Config) {
	if p.Key != c.ClusterKey || p.Pin == (control.Pin{}) {
		*p = knownPorts{Key: c.ClusterKey, Pin: c.Pin}
	}
	all := slices.Clone(p.Addresses)
	for _, g := range c.Gateways {
		all = append(all, g.TCP)
	}
	all = distinct(all)
	p.Addresses = all[:min(len(all), maxKnownPorts)]
}

// epochBackoff is the pause between two questions for new epochs. Each costs a TLS handshake.
var epochBackoff = loop.Backoff{Min: time.Minute, Max: time.Hour}

// watchEpochs asks a known device port for new epochs from time to time, until ctx is done.
func (a *Agent) watchEpochs(ctx context.Context) {
	for wait := epochBackoff.Min; loop.Sleep(ctx, wait-rand.N(wait/10)) == nil; wait = epochBackoff.Next(wait) {
		if err := a.askForEpochs(ctx); err != nil {
			a.log.Debug("cannot ask a gateway for new epochs", "error", err)
		}
	}
}

// askForEpochs takes the chain of a random known device port that answers.
func (a *Agent) askForEpochs(ctx context.Context) error {
	state := a.store.State()
	addresses := slices.Clone(state.Ports.Addresses)
	if len(addresses) == 0 || state.PresharedKey == (key{}) { // the preshared key authenticates the request
		return nil
	}
	rand.Shuffle(len(addresses), func(i, j int) { addresses[i], addresses[j] = addresses[j], addresses[i] })
	request := control.NewDeviceRequest(state.PrivateKey, state.PresharedKey, nil, a.options.Report)
	answer, err := a.askGateways(ctx, control.TLSConfig(state.Ports.Pin), addresses, request)
	if err != nil || answer.State != control.DeviceActive {
		return err
	}
	a.save(func(s *State) {
		if answer.Config, err = s.verify(answer.Config); err == nil {
			s.followChainAtPort(answer.Config)
		}
	})
	if a.store.State().Config.ClusterKey != state.Config.ClusterKey {
		a.log.Warn("another gateway reports an eviction or new keys; changing to the cluster's new key")
		a.outdated.raise()
	}
	return err
}
