package replication

import (
	"slices"
	"testing"

	"gatemesh/internal/gateway"
	"gatemesh/node/internal/peers"
)

// Devices can reach the public gateway but not the office's. A gateway that has stepped back serves no devices.
func TestRelief(t *testing.T) {
	public := gateway.ID{1}
	office := gateway.ID{2}
	steppedBack := gateway.ID{3}
	unsaved := storeState{faulty: true, unsaved: true}
	outdated := storeState{faulty: true, unsaved: true, outdated: true}
	for _, c := range []struct {
		name          string
		state         storeState
		writers, want []gateway.ID
	}{
		{"an office cannot take the devices", unsaved, []gateway.ID{office}, nil},
		{"a public gateway can take the devices", unsaved, []gateway.ID{office, public}, []gateway.ID{public}},
		{"an office may have revoked a device", outdated, []gateway.ID{office}, []gateway.ID{office}},
		{"a gateway that has stepped back cannot take the devices", unsaved, []gateway.ID{steppedBack}, nil},
		{"a gateway that has stepped back may have revoked a device", outdated, []gateway.ID{steppedBack}, []gateway.ID{steppedBack}},
	} {
		t.Run(c.name, func(t *testing.T) {
			var writers []peers.Gateway
			for _, id := range c.writers {
				writers = append(writers, peers.Gateway{
					Contact: peers.Contact{ID: id},
					Report:  peers.Report{Serving: id != steppedBack},
				})
			}
			got := relief(c.state, writers, func(id gateway.ID) bool { return id != office })
			if !slices.Equal(got, c.want) {
				t.Errorf("relief = %v, want %v", got, c.want)
			}
		})
	}
}

func TestNextStanding(t *testing.T) {
	// The states of the other members.
	const (
		none   = iota // no member can take over
		claim         // members report working disks, but fail to commit
		commit        // members commit
	)
	unsaved := storeState{faulty: true, unsaved: true}
	overflowed := storeState{faulty: true, unsaved: true, outdated: true}
	damaged := storeState{damaged: true, outdated: true}
	for _, c := range []struct {
		name   string
		was    Standing
		state  storeState
		others int
		want   Standing
	}{
		{"a full disk with changes in memory", Current, storeState{full: true, unsaved: true}, commit, Current},
		{"a full disk has refused changes", Current, storeState{full: true, outdated: true}, none, Outdated},
		{"shared storage answers, and changes are missing", Current, storeState{outdated: true}, claim, Current},
		{"only this disk had hung, and changes are missing", Current, storeState{outdated: true}, commit, Outdated},
		{"a damaged store has refused changes", Current, damaged, commit, Outdated},
		{"a damaged store stays out while the others serve", Outdated, damaged, claim, Outdated},
		{"the others fail before a damaged store is replaced", Outdated, damaged, none, Current},
		{"a fault without changes", Current, storeState{faulty: true}, commit, Current},
		{"a fault with changes", Current, unsaved, commit, Unsaved},
		{"a fault, alone", Current, unsaved, none, Current},
		{"a fault that the others have not noticed yet", Current, unsaved, claim, Current},
		{"the proof is needed once", Unsaved, unsaved, claim, Unsaved},
		{"the others fail after the hand-over", Unsaved, unsaved, none, Current},
		{"the memory is full after the hand-over", Unsaved, overflowed, claim, Outdated},
		{"the memory is full, and all disks hang", Current, overflowed, claim, Current},
		{"the others fail after a refusal", Outdated, overflowed, none, Outdated},
		{"the disk answers, and changes are missing", Outdated, storeState{outdated: true}, commit, Outdated},
		{"the disk has saved the changes", Unsaved, storeState{}, commit, Current},
		{"the gateway has caught up", Outdated, storeState{}, commit, Current},
	} {
		t.Run(c.name, func(t *testing.T) {
			got := nextStanding(c.was, c.state, c.others != none, func() bool { return c.others == commit })
			if got != c.want {
				t.Errorf("nextStanding = %d, want %d", got, c.want)
			}
		})
	}
}
