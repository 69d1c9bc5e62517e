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
	return s.relevant(d, state.Judge(d))
}

func (s *Service) relevant(d *model.DeviceRecord, all []devicefile.Finding) []devicefile.Finding {
	if s.mayConnect(d) {
		return all
	}
	return slices.DeleteFunc(all, func(f devicefile.Finding) bool {
		return f.Reason != api.FileOldKey && f.Reason != api.FileRetiredKey
	})
}

// NeedsFile reports whether a new file would help a device.
func (s *Service) NeedsFile(state *devicefile.State, d *model.DeviceRecord) bool {
	return slices.ContainsFunc(s.relevant(d, state.JudgeFile(d)), wantsNewFile)
}

func wantsNewFile(f devicefile.Finding) bool { return f.NewFile }

// CountNeedingFile returns the number of devices for which NeedsFile holds.
func (s *Service) CountNeedingFile(ctx context.Context) (int, error) {
	v, err := s.fleetVerdict(ctx)
	return v.needFile, err
}

// fleetVerdict sums up the findings about all devices.
type fleetVerdict struct {
	needFile            int
	lackDNS, lackRoutes devicefile.Affected // of the working devices
}

// verdictLife bounds the age of a fleetVerdict, which also depends on the expiry of devices and rules.
const verdictLife = time.Minute

// fleetVerdict reads all devices again after a change, or after verdictLife. It reads no session.
func (s *Service) fleetVerdict(ctx context.Context) (fleetVerdict, error) {
	inputs := fmt.Sprint(s.cfg.Changes.StoreVersion(), s.cfg.Changes.GatewayVersion(s.cfg.Sessions.Gateways()),
		s.cfg.DNS.Host(), s.cfg.DNS.ResolversFail())
	return s.verdict.Get(ctx, inputs, verdictLife, s.judgeFleet)
}

func (s *Service) judgeFleet() (v fleetVerdict, err error) {
	state, err := s.State()
	if err != nil {
		return v, err
	}
	for _, d := range s.store.Devices() {
		findings := s.relevant(d, state.JudgeFile(d))
		if slices.ContainsFunc(findings, wantsNewFile) {
			v.needFile++
		}
		count := func(a *devicefile.Affected, reasons ...string) {
			matches := func(f devicefile.Finding) bool { return !f.Minor && slices.Contains(reasons, f.Reason) }
			if i := slices.IndexFunc(findings, matches); i >= 0 {
				a.Add(findings[i], d)
			}
		}
		count(&v.lackDNS, api.FileLacksDNS)
		count(&v.lackRoutes, api.FileLacksRoute, api.FileOldRoutes)
	}
	return v, nil
}
