package rules

import (
	"net/netip"
	"slices"
	"testing"

	"gatemesh/cluster/model"
)

var (
	laptop = &model.Device{
		Key:       model.Key{2},
		Addresses: []netip.Addr{netip.MustParseAddr("100.64.0.7"), netip.MustParseAddr("fd00::7")},
		Details:   model.Details{Tags: "staff"},
	}
	// branchRouter is the device of ruleState. It has 10.20.0.0/16 behind it.
	branchRouter = &model.Device{Key: model.Key{1}, Addresses: []netip.Addr{netip.MustParseAddr("100.64.0.9")}}
)

// lostNames returns the sorted names of what a device with a full tunnel loses by a change. It keeps repetitions.
func lostNames(before, after State, device *model.Device) (names []string) {
	before, _ = before.WithDevices(*laptop)
	after, _ = after.WithDevices(*laptop)
	var groups []Group
	for _, d := range []*model.Device{laptop, branchRouter} {
		groups = append(groups, Group{First: d, Devices: slices.Values([]*model.Device{d})})
	}
	for _, loss := range Compare(before.Compile(), after.Compile(), groups).Losses(device, nil) {
		names = append(names, loss.Name)
	}
	slices.Sort(names)
	return names
}

// The first defaults allow networks and deny devices, so a new branch closes its addresses. That counts as a loss only
// inside a network. Otherwise every new branch would ask for a confirmation.
func TestLossesToANewBranch(t *testing.T) {
	for _, tt := range []struct {
		name, prefix string
		want         []string
	}{
		{name: "private addresses", prefix: "192.168.7.0/24"},
		{name: "public addresses", prefix: "198.51.100.0/24"},
		{name: "part of a network", prefix: "9.9.9.128/25", want: []string{"the network dmz"}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			before := ruleState(t, model.FirstDefaults)
			after := before.WithBranch(model.Key{3}, []netip.Prefix{netip.MustParsePrefix(tt.prefix)})
			if got := lostNames(before, after, laptop); !slices.Equal(got, tt.want) {
				t.Errorf("Losses to a branch at %s = %q, want %q", tt.prefix, got, tt.want)
			}
		})
	}
}

// A default that becomes deny also takes away the addresses that are in no network.
func TestLossesToAClosedDefault(t *testing.T) {
	before := ruleState(t, model.FirstDefaults)
	after := ruleState(t, model.Defaults{Devices: model.Deny, Networks: model.Deny})
	want := []string{"private addresses outside the networks", "the gateways", "the internet", "the network dmz"}
	if got := slices.Compact(lostNames(before, after, laptop)); !slices.Equal(got, want) {
		t.Errorf("Losses = %q, want %q", got, want)
	}
}

// Losses tries one address of a device for each way in which the rules treat the device's addresses. It must skip no
// address that loses something, and must not repeat a loss for addresses that are alike.
func TestLossesOfEachAddress(t *testing.T) {
	closed := model.Defaults{Devices: model.Deny, Networks: model.Deny}
	for _, tt := range []struct {
		name          string
		device        *model.Device
		before, after []string // rules
		want          []string
	}{
		{
			name:   "the hosts below and above a subnet are alike",
			device: branchRouter,
			before: []string{"10.20.0.0/16 network:dmz", "10.20.3.0/24 network:dmz"},
			after:  []string{"10.20.3.0/24 network:dmz"},
			want:   []string{"the network dmz"},
		},
		{
			name:   "only one host had access",
			device: branchRouter,
			before: []string{"10.20.3.4 network:dmz"},
			want:   []string{"the network dmz"},
		},
		{
			name:   "only the first half of the hosts keeps access",
			device: branchRouter,
			before: []string{"10.20.0.0/16 network:dmz"},
			after:  []string{"10.20.0.0/17 network:dmz"},
			want:   []string{"the network dmz"},
		},
		{
			name:   "only IPv6 had access",
			device: laptop,
			before: []string{"tag:staff fd09::5"},
			want:   []string{"fd09::5"},
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			got := lostNames(ruleState(t, closed, tt.before...), ruleState(t, closed, tt.after...), tt.device)
			if !slices.Equal(got, tt.want) {
				t.Errorf("Losses from the rules %q to %q = %q, want %q", tt.before, tt.after, got, tt.want)
			}
		})
	}
}
