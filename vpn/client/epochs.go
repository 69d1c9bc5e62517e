package client

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/internal/epoch"
	"gatemesh/internal/loop"
	"gatemesh/vpn/client/control"
)

// An evicted gateway still has the cluster's old WireGuard key, so a handshake does not prove that a gateway is a
// member. The client therefore keeps the chain of epochs from its first configuration, which pins the cluster's signing
// key, and only ever extends it.
//
// Every device can read the chain, so a chain vouches for a key, but not for the configuration around it. And a gateway
// that withholds a new epoch looks like any other. So the client also asks gateways that it knew earlier, outside the
// tunnel.

var (
	errOldEpoch    = errors.New("the gateway lacks an eviction or a replacement of keys that this client has seen")
	errUnsignedKey = errors.New("the cluster's signing key has not signed the new WireGuard key")
)

// loadedChain is a result of epoch.Load, with its argument.
type loadedChain struct {
	encoded []byte
	chain   epoch.Chain
}

// lastChain spares most calls of loadChain the decoding.
var lastChain atomic.Pointer[loadedChain]

// loadChain is like [epoch.Load]. The caller must not modify the argument afterwards.
func loadChain(encoded []byte) (epoch.Chain, error) {
	if last := lastChain.Load(); last != nil && bytes.Equal(last.encoded, encoded) {
		return last.chain, nil
	}
	chain, err := epoch.Load(encoded)
	if err == nil {
		lastChain.Store(&loadedChain{encoded, chain})
	}
	return chain, err
}

// verify returns a configuration with the chain that the client is to keep, or an error if the client must not follow
// the configuration at all.
func (s *State) verify(c control.Config) (control.Config, error) {
	pinned, err := loadChain(s.Config.Epochs)
	if err != nil {
		return c, fmt.Errorf("the saved epochs: %w", err)
	}
	news, _ := bytes.CutPrefix(c.Epochs, s.Config.Epochs)
	chain, ignored, err := pinned.Merge(news)
	if err == nil && len(ignored) > 0 {
		err = ignored[0].Reason
	}
	theirs, malformed := loadChain(c.Epochs)
	if err := errors.Join(err, malformed); err != nil {
		return c, fmt.Errorf("an epoch of the gateway: %w", err)
	}
	if slices.ContainsFunc(chain.Renewals(), func(e *epoch.Epoch) bool { return theirs.Find(e.ID) == nil }) {
		return c, errOldEpoch
	}
	// the enrol key's pin vouches for a first key
	known := c.ClusterKey == s.Config.ClusterKey || s.Config.ClusterKey == [32]byte{}
	if !known && !slices.Contains(chain.WireGuardKeys(), c.ClusterKey) {
		return c, errUnsignedKey
	}
	c.Epochs = chain.Encode()
	c.Chain = control.ChainID{} // the ID is that of the gateway's chain
	return c, nil
}

// saveVerified calls verify on a copy of the state, and then saves a change. Verifying a chain may take seconds, so the
// state is not locked meanwhile. If the client's chain or cluster key has changed by then, saveVerified begins again.
func (a *Client) saveVerified(verify, change func(*State) error) error {
	for {
		before := a.store.State()
		err := verify(&before)
		if err != nil {
			return err
		}
		var unchanged bool
		a.save(func(s *State) {
			unchanged = s.Config.ClusterKey == before.Config.ClusterKey &&
				bytes.Equal(s.Config.Epochs, before.Config.Epochs)
			if unchanged {
				err = change(s)
			}
		})
		if unchanged {
			return err
		}
	}
}

// saveConfig verifies a configuration, and saves the change that receive makes with the result.
func (a *Client) saveConfig(c control.Config, receive func(s *State, verified control.Config) error) error {
	var verified control.Config
	verify := func(s *State) (err error) {
		if verified, err = s.verify(c); err != nil {
			return fmt.Errorf("refuse the configuration: %w", err)
		}
		return nil
	}
	return a.saveVerified(verify, func(s *State) error { return receive(s, verified) })
}

// isExposed reports whether a chain has replaced a WireGuard key because a thief may have it: the chain announces
// another key, and has a renewal that is newer than k.
func isExposed(k key, encoded []byte) bool {
	chain, _ := loadChain(encoded) // verify has accepted it
	if current := safestKeys(chain); len(current) == 0 || slices.Contains(current, epoch.Key(k)) {
		return false
	}
	return slices.ContainsFunc(chain.Renewals(), func(r *epoch.Epoch) bool {
		return len(r.Parents) > 0 && !slices.ContainsFunc(chain.All(), func(e *epoch.Epoch) bool {
			return e.WireGuard == epoch.Key(k) && chain.Follows(e, r)
		})
	})
}

// safestKeys returns the announced WireGuard keys that were made under all renewals, or else all announced keys. A key
// that was made concurrently with an eviction may be known to the evicted gateway.
func safestKeys(chain epoch.Chain) []epoch.Key {
	announced := chain.WireGuardKeys()
	renewals := chain.Renewals()
	safe := slices.DeleteFunc(slices.Clone(announced), func(k epoch.Key) bool {
		return !slices.ContainsFunc(chain.All(), func(e *epoch.Epoch) bool {
			return e.WireGuard == k &&
				!slices.ContainsFunc(renewals, func(r *epoch.Epoch) bool { return !chain.Follows(e, r) })
		})
	})
	if len(safe) == 0 {
		return announced
	}
	return safe
}

// receive follows a verified configuration that has come through the tunnel under the given cluster key. On error s is
// unchanged.
func (s *State) receive(c control.Config, under key) error {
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

// followChain takes only what is signed from a verified configuration: the chain, and the key that replaces an exposed
// key.
func (s *State) followChain(c control.Config) {
	s.Config.Epochs = c.Epochs
	if !isExposed(s.Config.ClusterKey, c.Epochs) {
		return
	}
	chain, _ := loadChain(c.Epochs) // verify has accepted it
	announced := safestKeys(chain)
	s.Config.ClusterKey = announced[max(0, slices.Index(announced, c.ClusterKey))]
}

// followChainAtPort is followChain for an answer of a device port. The client may know none of the gateways that have
// the new key, so it adds the listed endpoints to those that it tries. A handshake shows whether they are genuine.
func (s *State) followChainAtPort(c control.Config) {
	s.followChain(c)
	if isExposed(s.WorkingKey, c.Epochs) {
		former := distinct(slices.Concat(endpointsOf(c.Gateways), s.Former))
		s.Former = former[:min(len(former), maxFormer)]
	}
}

// Limits of knownPorts.
const (
	maxKnownPorts   = 32 // addresses under one key
	keptPorts       = 16 // the first addresses, which are never dropped
	maxSilentRounds = 6  // of watchEpochs, after which a later address is dropped
	maxEarlierKeys  = 3
)

// knownPorts are the device ports that configurations have listed. No configuration under the same cluster key can
// remove a port or change the pin, so a stolen gateway cannot hide the others. The stolen gateway may also know newer
// keys than the client does, so the ports of the last few keys are kept. Only a port's own silence frees its place, for
// a gateway that has replaced the port's gateway.
type knownPorts struct {
	Key       key         `json:"key"`
	Pin       control.Pin `json:"pin"`
	Addresses []string    `json:"addresses,omitempty"` // HOST:PORT, oldest first
	Earlier   [][]string  `json:"earlier,omitempty"`   // Addresses under earlier keys, newest key first
}

// setKey records the cluster's key and its pin.
func (p *knownPorts) setKey(k key, pin control.Pin) {
	if p.Key != k && len(p.Addresses) > 0 {
		earlier := slices.Concat([][]string{p.Addresses}, p.Earlier)
		p.Addresses = nil
		p.Earlier = earlier[:min(len(earlier), maxEarlierKeys)]
	}
	p.Key = k
	p.Pin = pin
}

// add records the ports of a configuration.
func (p *knownPorts) add(c control.Config) {
	if p.Key != c.ClusterKey || p.Pin == (control.Pin{}) {
		p.setKey(c.ClusterKey, c.Pin)
	}
	p.addGateways(c.Gateways)
}

func (p *knownPorts) addGateways(gateways []control.Gateway) {
	all := slices.Clone(p.Addresses)
	for _, g := range gateways {
		all = append(all, g.TCP)
	}
	all = distinct(all)
	p.Addresses = all[:min(len(all), maxKnownPorts)]
}

// silentRounds counts, for each address, the consecutive rounds of key requests that it has not answered.
type silentRounds map[string]int

// after returns the counts after a round. A round without any answer does not count, because the client may be offline.
func (r silentRounds) after(asked, answered []string) silentRounds {
	if len(answered) == 0 {
		return r
	}
	next := silentRounds{}
	for _, address := range asked {
		if !slices.Contains(answered, address) {
			next[address] = r[address] + 1
		}
	}
	return next
}

// withoutSilent returns the addresses, except those after the first keptPorts that have long been silent and that c
// does not list.
func (p *knownPorts) withoutSilent(silent silentRounds, c control.Config) (kept []string) {
	for i, address := range p.Addresses {
		listed := slices.ContainsFunc(c.Gateways, func(g control.Gateway) bool { return g.TCP == address })
		if i < keptPorts || listed || silent[address] < maxSilentRounds {
			kept = append(kept, address)
		}
	}
	return kept
}

// replaceSilentPorts gives the places of long silent ports to the gateways of the current configuration.
func (s *State) replaceSilentPorts(silent silentRounds) {
	s.Ports.Addresses = s.Ports.withoutSilent(silent, s.Config)
	s.Ports.addGateways(s.Config.Gateways)
}

func (p *knownPorts) all() []string {
	return distinct(slices.Concat(p.Addresses, slices.Concat(p.Earlier...)))
}

// needsKeys reports whether a thief may have the key behind the pin, so that the client must send no secret. Either the
// chain says so, or the enrol key names an epoch that the client has missed.
func (s *State) needsKeys() bool {
	chain, _ := loadChain(s.Config.Epochs) // verify has accepted it
	missed := func(id [32]byte) bool { return chain.Find(id) == nil }
	_, under := s.portPin()
	return !chain.IsZero() && (isExposed(under, s.Config.Epochs) || slices.ContainsFunc(s.Enrolment.Key.Epochs, missed))
}

// knownEpoch returns the ID of an epoch that every gateway of the cluster has, and false if the client knows none.
func (s *State) knownEpoch() (epoch.ID, bool) {
	if chain, _ := loadChain(s.Config.Epochs); !chain.IsZero() { // verify has accepted it
		return chain.All()[0].ID, true
	} else if heads := s.Enrolment.Key.Epochs; len(heads) > 0 {
		return heads[0], true
	}
	return epoch.ID{}, false
}

// verifyKeys is like verify for the answer to a key request from the device port at an address.
func (s *State) verifyKeys(keys control.Keys, address string) (control.Config, error) {
	c := control.Config{
		ClusterKey: keys.ClusterKey, Epochs: keys.Epochs, Gateways: []control.Gateway{{Endpoint: address}},
	}
	if len(s.Config.Epochs) > 0 {
		return s.verify(c)
	}
	var heads []epoch.ID // begin with the chain as it was when the enrol key was created
	for _, id := range s.Enrolment.Key.Epochs {
		heads = append(heads, id)
	}
	theirs, _ := loadChain(keys.Epochs) // a malformed chain lacks the heads
	pinned, ok := theirs.Until(heads)
	if !ok {
		return c, errOldEpoch
	}
	first := State{Config: control.Config{Epochs: pinned.Encode(), ClusterKey: s.firstKey()}}
	// the IDs cover neither signatures nor metadata
	if _, _, err := (epoch.Chain{}).Merge(first.Config.Epochs); err != nil {
		return c, fmt.Errorf("an epoch of the gateway: %w", err)
	}
	return first.verify(c)
}

// firstKey returns the cluster key with which a client without a chain begins.
func (s *State) firstKey() key { return cmp.Or(s.Config.ClusterKey, s.Enrolment.Key.WireGuard) }

// receiveKeys takes the answer to a key request, given the result of verifyKeys.
func (s *State) receiveKeys(keys control.Keys, verified control.Config) {
	s.Enrolment.Used = s.used()
	if len(s.Config.Epochs) == 0 {
		s.Config.ClusterKey = s.firstKey()
	}
	s.followChainAtPort(verified)
	if !isExposed(keys.ClusterKey, verified.Epochs) {
		s.Config.ClusterKey = keys.ClusterKey
		s.Ports.setKey(keys.ClusterKey, keys.Pin) // unlike the pin in a configuration, this pin is proved
	}
}

// askForKeys sends a key request to the device port at an address, and saves the answer.
func (a *Client) askForKeys(ctx context.Context, address string) error {
	state := a.store.State()
	known, ok := state.knownEpoch()
	if !ok {
		return errors.New("the client knows no epoch of the cluster")
	}
	conn, err := a.connectToPort(ctx, control.UnpinnedTLSConfig(), address)
	if err != nil {
		return err
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
	_ = conn.SetDeadline(time.Now().Add(answerTimeout)) // if conn is closed, the request fails too
	var keys control.Keys
	err = a.downloads.resume(address, a.store.State().Config.Epochs, func(have []byte) (err error) {
		keys, err = control.AskKeys(conn.(*tls.Conn), known, have)
		return err
	})
	if err != nil {
		return err
	}
	return a.saveKeys(keys, address)
}

// saveKeys verifies and saves the answer to a key request from the device port at an address.
func (a *Client) saveKeys(keys control.Keys, address string) error {
	var verified control.Config
	verify := func(s *State) (err error) {
		verified, err = s.verifyKeys(keys, address)
		return err
	}
	return a.saveVerified(verify, func(s *State) error {
		s.receiveKeys(keys, verified)
		return nil
	})
}

// epochBackoff is the pause between two questions for new epochs. Each costs a TLS handshake with every known gateway.
var epochBackoff = loop.Backoff{Min: time.Minute, Max: time.Hour}

// watchEpochs asks the known device ports for new epochs from time to time, until ctx is done.
func (a *Client) watchEpochs(ctx context.Context) {
	var silent silentRounds
	for wait := epochBackoff.Min; loop.Sleep(ctx, wait-rand.N(wait/10)) == nil; wait = epochBackoff.Next(wait) {
		before := a.store.State()
		silent = silent.after(before.portAddresses(), a.askAllForKeys(ctx))
		switch now := a.store.State(); {
		case now.Config.ClusterKey != before.Config.ClusterKey:
			a.log.Warn("another gateway reports an eviction or new keys; changing to the cluster's new key")
			a.outdated.raise()
		case len(now.Ports.withoutSilent(silent, now.Config)) < len(now.Ports.Addresses):
			a.save(func(s *State) { s.replaceSilentPorts(silent) })
		}
	}
}

// askAllForKeys sends a key request to every known device port, and returns the addresses that have given a valid
// answer.
func (a *Client) askAllForKeys(ctx context.Context) (answered []string) {
	state := a.store.State()
	addresses := state.portAddresses()
	var requests errgroup.Group
	requests.SetLimit(maxKnownPorts)
	for i, address := range addresses {
		requests.Go(func() error {
			if err := a.askForKeys(ctx, address); err != nil {
				a.log.Debug("cannot ask a gateway for new epochs", "address", address, "error", err)
				addresses[i] = ""
			}
			return nil
		})
	}
	_ = requests.Wait() // the goroutines return no errors
	return distinct(addresses)
}
