package files

import (
	"context"
	"fmt"
	"slices"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/node/api"
	"gatemesh/node/internal/devicefile"
)

// Judge returns what does not work with a device's configuration. For a device that may not connect, only its key
// matters, because the key decides whether the device can return.
func (s *Service) Judge(state *devicefile.State, d *model.DeviceRecord) []devicefile.Finding {
	all := state.Judge(d)
	if s.mayConnect(d) {
		return all
	}
	return slices.DeleteFunc(all, func(f devicefile.Finding) bool {
		return f.Reason != api.FileOldKey && f.Reason != api.FileRetiredKey
	})
}

// NeedsFile reports whether a new file would help a device.
func (s *Service) NeedsFile(state *devicefile.State, d *model.DeviceRecord) bool {
	return slices.ContainsFunc(s.Judge(state, d), func(f devicefile.Finding) bool { return f.NewFile })
}

// countLife bounds the age of the result of CountNeedingFile, which also depends on the expiry of devices and rules.
const countLife = time.Minute

// CountNeedingFile returns the number of devices for which NeedsFile holds. It reads all devices again after a
// change, or after countLife. It reads no session.
func (s *Service) CountNeedingFile(ctx context.Context) (int, error) {
	inputs := fmt.Sprint(s.cfg.Changes.StoreVersion(), s.cfg.Changes.GatewayVersion(s.cfg.Sessions.Gateways()),
		s.cfg.DNS.Host(), s.cfg.DNS.ResolversFail())
	return s.needingFile.Get(ctx, inputs, countLife, func() (n int, err error) {
		state, err := s.State()
		if err != nil {
			return 0, err
		}
		for _, d := range s.store.Devices() {
			if s.NeedsFile(state, d) {
				n++
			}
		}
		return n, nil
	})
}
