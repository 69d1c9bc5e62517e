package files

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/fault"
	"gatemesh/internal/loop"
	"gatemesh/node/api"
	"gatemesh/node/internal/devicefile"
	"gatemesh/node/internal/problem"
)

const (
	lookupPeriod  = time.Minute
	LookupTimeout = 2 * time.Second
)

// hostNames caches this gateway's lookup results for the host names in endpoints.
type hostNames struct {
	changed chan struct{} // capacity 1; signals that the names may have changed
	unknown sync.Map      // set of the names that do not exist
}

func changesHostNames(r cluster.Ref) bool {
	return r.Kind == cluster.KindGateway || r.ID == model.SettingDNSPublicName
}

// isUnknown reports whether an endpoint has a host name that does not exist.
func (h *hostNames) isUnknown(endpoint string) bool {
	_, unknown := h.unknown.Load(hostNameOf(endpoint))
	return unknown
}

// hostNameOf returns an endpoint's host name, or "" if the endpoint is invalid or has an IP address.
func hostNameOf(endpoint string) string {
	if ip, ok := devicefile.ParseEndpoint(endpoint); !ok || ip.IsValid() {
		return ""
	}
	name, _, _ := net.SplitHostPort(endpoint)
	return name
}

// lookUp resolves a name. The first result is true if the name definitely does not exist. Any other lookup error is
// inconclusive.
func (s *Service) lookUp(ctx context.Context, name string) (unknown bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, LookupTimeout)
	defer cancel()
	_, err = s.cfg.Resolve(ctx, "ip", name)
	failure, ok := errors.AsType[*net.DNSError](err)
	return ok && failure.IsNotFound, err
}

// CheckResolves returns a *fault.Error for an endpoint whose host name does not exist.
func (s *Service) CheckResolves(ctx context.Context, endpoint string) error {
	name := hostNameOf(endpoint)
	if name == "" {
		return nil
	}
	if unknown, _ := s.lookUp(ctx, name); unknown {
		return fault.Errorf(fault.Invalid, "check the spelling, or create the DNS record first",
			"host name %s does not resolve", name)
	}
	s.hostNames.unknown.Delete(name)
	return nil
}

// Run looks up the names of the gateways and of the cluster when they change, and again every lookupPeriod.
func (s *Service) Run(ctx context.Context) error {
	for {
		gateways := cluster.WithoutLeft(s.store.Gateways())
		public := s.PublicEndpoint()
		names := []string{hostNameOf(public)}
		for _, g := range gateways {
			names = append(names, hostNameOf(g.Public))
		}
		slices.Sort(names)
		var again <-chan time.Time
		var lookups sync.WaitGroup
		for _, name := range slices.Compact(names) {
			if name != "" {
				again = time.After(lookupPeriod)
				lookups.Go(func() { s.watchName(ctx, name) })
			}
		}
		lookups.Wait()
		if !loop.Wait(ctx, s.hostNames.changed, again) {
			return nil
		}
	}
}

// watchName records whether a name exists. An inconclusive lookup keeps the previous result.
func (s *Service) watchName(ctx context.Context, name string) {
	if unknown, err := s.lookUp(ctx, name); err == nil {
		s.hostNames.unknown.Delete(name)
	} else if unknown {
		if _, was := s.hostNames.unknown.Swap(name, true); !was {
			s.log.Warn("a public host name does not resolve, and is left out of new device files", "name", name)
		}
	}
}

// checkHostNames warns of the names that do not exist.
func (s *Service) checkHostNames() (all []api.Check) {
	warn := func(endpoint, of, hint string) {
		all = append(all, problem.NameUnresolved.If(s.hostNames.isUnknown(endpoint), hint,
			"%s, the public name of %s, does not resolve; new device files leave it out", hostNameOf(endpoint), of)...)
	}
	for _, g := range cluster.WithoutLeft(s.store.Gateways()) {
		warn(g.Public, g.Name,
			fmt.Sprintf("create the DNS record, or correct the name with `gatemesh gateway set %s --public HOST:PORT`", g.Name))
	}
	public := s.PublicEndpoint()
	warn(public, "the cluster", "add the records that `gatemesh dns show` prints to your zone")
	return all
}
