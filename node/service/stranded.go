package service

import (
	"cmp"
	"context"
	"slices"
	"sync/atomic"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/api"
)

// strands reports whether a file names only gateways that are not running. It returns false for an endpoint that belongs to no
// single gateway, such as a virtual address.
func (all fileGateways) strands(f cluster.DeviceFile) bool {
	lives := func(b cluster.BackupGateway) bool { return all.byNode(b.Node).alive }
	return f.Client == nil && !f.Gateway.IsZero() && !all.byNode(f.Gateway).alive && !all.byEndpoint(f.Endpoint).alive &&
		!slices.ContainsFunc(f.Backups, lives)
}

// isStranded reports whether a device is allowed to connect, but its file names no running gateway.
func (s *Service) isStranded(d *cluster.DeviceRecord, gateways fileGateways) bool {
	return d.Enabled && gateways.strands(*d.File) && !s.sessions.Expired(d.Device)
}

// strandedCount is the number of stranded devices whose files name a former gateway.
type strandedCount struct {
	cached[int]
	some atomic.Bool // the last count was nonzero, so device changes may lower it
}

// checkStranded reports devices cut off by the removal of a gateway; a gateway that is merely down has its own alarm. Counting
// reads every device, so the count is cached until the gateways change.
func (s *Service) checkStranded() []api.Check {
	state := [2]any{s.gatewayVersion(s.sessions.Gateways())}
	if s.stranded.some.Load() {
		state[1] = s.changes.read().devices
	}
	n, _ := s.stranded.get(context.Background(), state, time.Hour, s.countStranded) // other checks report store errors
	s.stranded.some.Store(n > 0)
	return warnIf(n > 0, "files", "`gatemesh device list --state stranded` lists them; give each a new file with `gatemesh device file NAME`",
		"%s cannot connect any more: %s a former gateway, and no running one", countDevices(n), byNumber(n, "its file names", "their files name"))
}

func (s *Service) countStranded() (n int, err error) {
	gateways, err1 := s.fileGateways()
	ever, err2 := s.store.AdmittedGateways()
	evictions, err3 := s.store.Evictions()
	if err := cmp.Or(err1, err2, err3); err != nil || len(ever)+len(evictions) <= len(gateways) { // there is no former gateway
		return 0, err
	}
	for _, d := range s.store.Devices() {
		if s.isStranded(d, gateways) && gateways.problem(*d.File) == api.FileNamesFormer && !gateways.namesMember(*d.File) {
			n++
		}
	}
	return n, err
}
