package cli

import (
	"encoding/hex"
	"testing"

	"gatemesh/internal/epoch"
	"gatemesh/internal/gateway"
	"gatemesh/node/api"
)

// A gateway in a thief's hands gets no signature for more than the administrator has asked for.
func TestDraftMustBeTheChange(t *testing.T) {
	evict, wireGuard := api.EpochChange{Evict: "b"}, api.EpochChange{Keys: api.KeyWireGuard}
	for name, c := range map[string]struct {
		change api.EpochChange
		edit   func(*epoch.Proposal)
		signed bool
	}{
		"an eviction":             {evict, func(*epoch.Proposal) {}, true},
		"an eviction by ID":       {api.EpochChange{Evict: gateway.ID{1}.String()}, func(*epoch.Proposal) {}, true},
		"of another gateway":      {api.EpochChange{Evict: gateway.ID{2}.String()}, func(*epoch.Proposal) {}, false},
		"with an offline key":     {evict, func(t *epoch.Proposal) { t.Signers, t.Offline = []epoch.Key{{1}}, true }, false},
		"with a key for gateways": {evict, func(t *epoch.Proposal) { t.Signers = []epoch.Key{{1}} }, false},
		"with a second eviction":  {evict, func(t *epoch.Proposal) { t.Evicts = append(t.Evicts, gateway.ID{2}) }, false},
		"in place of a rotation":  {wireGuard, func(*epoch.Proposal) {}, false},
		"without the eviction":    {evict, func(t *epoch.Proposal) { t.Evicts = nil }, false},
		"with other offline keys": {api.EpochChange{Keys: api.KeySigning, OfflineKeys: []string{"02"}}, func(t *epoch.Proposal) {
			*t = epoch.Proposal{Parents: t.Parents, Signers: []epoch.Key{{1}}, Offline: true}
		}, false},
	} {
		proposal := epoch.Proposal{Parents: []epoch.ID{{1}}, Renewal: epoch.Hash{1}, Evicts: []gateway.ID{{1}}}
		proposal.Members = []gateway.ID{proposal.IssuerID()}
		c.edit(&proposal)
		draft := api.EpochDraft{Proposal: hex.EncodeToString(proposal.Encode())}
		if _, err := checkDraft(draft, c.change); (err == nil) != c.signed {
			t.Errorf("%s: checkDraft = %v, want success: %v", name, err, c.signed)
		}
	}
}
