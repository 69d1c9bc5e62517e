package rulebook

import (
	"fmt"
	"net/netip"
	"strings"

	"gatemesh/cluster/model"
	"gatemesh/internal/fault"
	"gatemesh/node/api"
	"gatemesh/node/internal/rules"
)

// testedName is a host name of a domain network, as the destination of a test. The zero value stands for any other
// destination.
type testedName struct {
	name    string // in lower case, without the final dot
	network model.Network
}

// withSyntheticAddress returns the destination of a test with a synthetic address in the place of a host name. A name
// that no device has looked up yet gets the first address of its network, so that a test allocates nothing.
func (s *Service) withSyntheticAddress(c *rules.Compiled, to string) (string, testedName, error) {
	host, port, _ := strings.Cut(to, ":")
	if host == string(model.SelectDomain) && strings.Contains(port, ":") { // as an expectation is listed
		host, port, _ = strings.Cut(port, ":")
	} else if d, err := s.store.FindDevice(host); c.Domains.IsEmpty() || (err == nil && d.Name == host) {
		return to, testedName{}, nil
	}
	n, found := c.Domains.Match(host)
	if _, err := model.ParseDomain(host); !found && err == nil && strings.Contains(host, ".") {
		return "", testedName{}, fault.Errorf(fault.NotFound,
			"test the host's address, or let `gatemesh device trace` look the name up",
			"%.80q is neither a device nor a name of a domain network", host)
	}
	if !found {
		return to, testedName{}, nil
	}
	name := strings.ToLower(strings.TrimSuffix(host, "."))
	a, known := s.store.SyntheticAddress(name, n.DomainPrefix())
	if !known {
		a = n.DomainPrefix().Addr()
	}
	return withPort(a, port), testedName{name: name, network: n}, nil
}

// explainName completes the verdict of a flow to a host name.
func (s *Service) explainName(v *api.FlowVerdict, o rules.Outcome, to testedName) error {
	v.To = to.name + ":" + model.FormatPorts([]model.Ports{o.Port})
	if o.Allowed && o.Port.Protocol == "icmp" {
		v.Allowed = false
		v.Why = "a domain network carries only TCP and UDP"
		v.Rule = ""
	}
	v.Why += fmt.Sprintf("; the name is in the network %s", to.network.Name)
	obstacle, err := s.obstacleAt(o.From, to)
	if obstacle != "" {
		v.Why += ", but " + obstacle
	}
	return err
}

// obstacleAt says why the device with an address does not get a synthetic address for a name; "" if it does.
func (s *Service) obstacleAt(from netip.Addr, to testedName) (string, error) {
	d, err := s.store.DeviceBehind(from)
	if err != nil {
		return "", nil // an address that no device has yet
	}
	return s.cfg.Files.ObstacleToName(d, from, to.name, to.network)
}
