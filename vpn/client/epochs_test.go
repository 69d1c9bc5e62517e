package client

import (
	"crypto/ed25519"
	"errors"
	"testing"

	"gatemesh/internal/epoch"
	"gatemesh/internal/gateway"
	"gatemesh/vpn/client/control"
)

func TestClientFollowsOnlyTheSignedChain(t *testing.T) {
	member := epoch.Secret{1}.SigningKey()
	thief := epoch.Secret{2}.SigningKey()
	offline := epoch.Secret{3}.SigningKey()
	id := func(k ed25519.PrivateKey) []gateway.ID {
		return []gateway.ID{gateway.IDOf(k.Public().(ed25519.PublicKey))}
	}
	secret := epoch.Secret{4}
	next := func(c epoch.Chain, issuer, signer ed25519.PrivateKey, proposal epoch.Proposal) epoch.Chain {
		proposal.Issuer = epoch.KeyOf(issuer)
		proposal = c.Draft(proposal, secret)
		c, err := c.Append(epoch.Issue(proposal, epoch.Metadata{}, issuer, proposal.Sign(signer)))
		if err != nil {
			t.Fatal(err)
		}
		return c
	}
	old := epoch.Key{1}
	fresh := epoch.Key{2}
	theirs := epoch.Key{3} // the thief's
	stolen := secret.SigningKey()
	first := next(epoch.Chain{}, member, stolen, epoch.Proposal{Renewal: secret.Commitment(), Members: id(member)})
	locked := next(first, member, stolen, epoch.Proposal{Offline: true, Signers: []epoch.Key{epoch.KeyOf(offline)}})
	evicted := next(locked, member, offline, epoch.Proposal{Renewal: epoch.Hash{1}, Members: id(member), Evicts: id(thief), WireGuard: fresh})
	forked := next(first, thief, stolen, epoch.Proposal{WireGuard: theirs})
	foreign := next(epoch.Chain{}, thief, thief, epoch.Proposal{Renewal: epoch.Hash{2}, Members: id(thief), WireGuard: theirs})
	config := func(k epoch.Key, c epoch.Chain) control.Config {
		return control.Config{ClusterKey: k, Epochs: c.Encode()}
	}

	for name, c := range map[string]struct {
		has, gets control.Config
		want      error
	}{
		"the first configuration, after a rotation": {config(old, epoch.Chain{}), config(fresh, evicted), nil},
		"an eviction":                           {config(old, locked), config(fresh, evicted), nil},
		"a gateway that lags":                   {config(old, locked), config(old, first), nil},
		"a key without an epoch":                {config(old, locked), config(theirs, locked), errUnsignedKey},
		"a key signed with the old signing key": {config(old, locked), config(theirs, forked), epoch.ErrUnsigned},
		"another first epoch":                   {config(old, locked), config(theirs, foreign), epoch.ErrOtherCluster},
		"no epochs":                             {config(old, locked), config(old, epoch.Chain{}), errOldEpoch},
		"the time before the eviction":          {config(fresh, evicted), config(fresh, locked), errOldEpoch},
		"back to the stolen key":                {config(fresh, evicted), config(old, evicted), errUnsignedKey},
	} {
		t.Run(name, func(t *testing.T) {
			s := State{Config: c.has}
			got, err := s.verify(c.gets)
			if !errors.Is(err, c.want) {
				t.Errorf("verify = %v, want %v", err, c.want)
			}
			if err == nil && len(got.Epochs) < len(c.has.Epochs) {
				t.Errorf("verify returns a chain of %d bytes, want at least the client's %d", len(got.Epochs), len(c.has.Epochs))
			}
		})
	}
}
