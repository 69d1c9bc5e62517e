package fleet

import (
	"context"
	"fmt"
	"slices"

	"gatemesh/cluster/model"
	"gatemesh/internal/fault"
	"gatemesh/internal/gateway"
	"gatemesh/node/api"
	"gatemesh/node/internal/service/members"
)

// ShowDeviceWith implements [api.ShowDevice].
func (s *Service) ShowDeviceWith(ctx context.Context, ref string, extras api.DeviceExtras) (api.Device, error) {
	d, err := s.ShowDevice(ctx, ref)
	one := []api.Device{d}
	if err == nil && extras.Transitions {
		err = s.addTransitions(ctx, one)
	}
	return one[0], err
}

// SelectDevicesWith implements [api.SelectDevices].
func (s *Service) SelectDevicesWith(ctx context.Context, q api.DevicesToShow) ([]api.Device, error) {
	devices, err := s.SelectDevices(ctx, q.DeviceSelection)
	if err == nil && q.Transitions && len(devices) > 0 {
		err = s.addTransitions(ctx, devices)
	}
	return devices, err
}

// addTransitions sets the Transitions of one or more devices.
func (s *Service) addTransitions(ctx context.Context, devices []api.Device) error {
	if len(devices) > api.MaxTransitionDevices {
		return fault.Errorf(fault.Invalid, fmt.Sprintf("select at most %d devices", api.MaxTransitionDevices),
			"cannot list the transitions of %d devices at once", len(devices))
	}
	names := s.store.GatewayNames()
	gateways := s.store.CurrentGateways()
	name := func(id gateway.ID) string { return members.Name(id, names) }
	keys := make([]model.Key, len(devices))
	for i, d := range devices {
		keys[i], _ = model.ParseKey(d.ID) // the ID was made from a key
	}
	all, answered := s.cfg.SessionStats.Transitions(ctx, keys)
	unanswered := []string{}
	for _, g := range gateways {
		if !answered[g.Node] {
			unanswered = append(unanswered, name(g.Node))
		}
	}
	slices.Sort(unanswered)
	for i, k := range keys {
		list := []api.Transition{}
		for _, t := range all {
			if t.Device == k {
				list = append(list, t.Describe(name))
			}
		}
		devices[i].Transitions = &api.Transitions{List: list, Unanswered: unanswered}
	}
	return nil
}

// maxDiagnosticTransitions is the number of transitions in one gateway's diagnostics. They take about 400 KB.
const maxDiagnosticTransitions = 2000

// deviceTransition is a transition in the diagnostics.
type deviceTransition struct {
	// its name, or the key of a removed device; the scrubber recognizes the field by its JSON name
	Device string `json:"device"`
	api.Transition
}

// LastTransitions returns this gateway's newest transitions of all devices, oldest first.
func (s *Service) LastTransitions(context.Context) ([]deviceTransition, error) {
	names := s.store.GatewayNames()
	all := []deviceTransition{}
	for _, t := range s.cfg.SessionStats.OwnTransitions(maxDiagnosticTransitions) {
		device := model.KeyString(t.Device)
		if d, err := s.store.DeviceRecord(t.Device); err == nil {
			device = d.Name
		}
		all = append(all, deviceTransition{
			device, t.Describe(func(id gateway.ID) string { return members.Name(id, names) }),
		})
	}
	return all, nil
}
