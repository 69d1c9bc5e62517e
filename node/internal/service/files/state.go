package files

import (
	"cmp"
	"net/netip"
	"slices"
	"strconv"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/node/internal/devicefile"
)

// State returns the current state, with which to issue and judge the configurations of devices.
func (s *Service) State() (*devicefile.State, error) {
	settings, err := s.Settings()
	if err != nil {
		return nil, err
	}
	return devicefile.NewState(settings, s.cfg.Rules.Readable()), nil
}

// Settings returns what the files of all devices currently have in common.
func (s *Service) Settings() (devicefile.Settings, error) { return s.settingsOf(s.store.State(), nil) }

// AddBranches adds the networks of branches that do not exist yet to a state that has not been used.
func (s *Service) AddBranches(state *devicefile.State, coming []model.BranchNetwork) error {
	if len(coming) == 0 {
		return nil
	}
	settings, err := s.settingsOf(s.store.State(), model.BranchPrefixesOf(coming))
	state.Routes = settings.Routes
	return err
}

// settingsOf returns the settings of a state of the store, with the prefixes of further branches. Values were validated
// when they were set; an invalid value counts as empty.
func (s *Service) settingsOf(from *cluster.State, coming []netip.Prefix) (devicefile.Settings, error) {
	value := from.AdminSetting
	pool, err := from.PoolInUse()
	if err != nil {
		return devicefile.Settings{}, err
	}
	networks, err := from.NetworksWithoutRoutes()
	if err != nil {
		return devicefile.Settings{}, err
	}
	host := s.cfg.DNS.Host()
	fails := s.store.DNS(nil).Answers() && s.cfg.DNS.ResolversFail() // while the server is off, nothing is known
	out := devicefile.Settings{
		Gateways: s.withUnresolved(s.describe(from.Members(), networks)),
		Keys:     from.WireGuardKeys(),
		DNS:      value(model.SettingDeviceDNS),
		Names:    from.DNS(nil),
		Host:     devicefile.HostDNS{Resolvers: host.Resolvers, AtTunnel: host.AtTunnel, Fails: fails},
		Inner:    pool.InnerAddresses(),
	}
	for _, b := range from.Branches() {
		if b.HasStandby() {
			out.SetProbe(b.Prefixes, b.Standby.Probe)
		}
	}
	out.FormerVirtual = from.FormerVirtualAddresses()
	out.MTU, _ = strconv.Atoi(value(model.SettingDeviceMTU))
	out.Stationary, _ = model.ParseTagList(value(model.SettingClientStationary))
	out.Port, out.OldPort = s.ports(value(model.SettingGatewayPort))

	routes := &out.Routes
	routes.Pool = pool.All()
	routes.Synthetic = model.SyntheticRanges(networks)
	routes.Setting, routes.SettingCluster, _ = model.ParseAllowedIPs(value(model.SettingDeviceAllowedIPs))
	for _, g := range out.Gateways {
		routes.Gateways = append(append(routes.Gateways, g.IP), g.Virtual...)
	}
	summary, _ := model.ParseBranchSummary(value(model.SettingBranchSummary))
	var behindGateways []netip.Prefix
	for _, n := range networks {
		behindGateways = append(behindGateways, n.Prefixes...)
	}
	branches, reserved := from.BranchPrefixes()
	routes.SetNetworks(behindGateways, summary, slices.Concat(branches, coming), reserved)
	return out, nil
}

// ports returns the fields Port and OldPort of [devicefile.Settings] for a value of gateway-port.
func (s *Service) ports(setting string) (port, old uint16) {
	old = s.store.GatewayPort()
	port, _ = model.ParsePort(setting)
	port = cmp.Or(port, old)
	if s.cfg.Listen == "" {
		old = s.cfg.Engine.Port()
	}
	if old == port {
		return port, 0
	}
	return port, old
}

// workingDevices returns the devices that may connect. If only is not nil, it returns no other devices.
func (s *Service) workingDevices(only map[model.Key]bool) []*model.DeviceRecord {
	var all []*model.DeviceRecord
	if only != nil {
		all = s.store.DevicesWithKeys(only)
	} else {
		all = slices.Clone(s.store.Devices())
	}
	return slices.DeleteFunc(all, func(d *model.DeviceRecord) bool { return !s.mayConnect(d) })
}

// CountWorkingDevices returns the number of devices that are enabled and have not expired.
func (s *Service) CountWorkingDevices() (n int) {
	for _, d := range s.store.Devices() {
		if s.mayConnect(d) {
			n++
		}
	}
	return n
}

// mayConnect reports whether a device is enabled and has not expired.
func (s *Service) mayConnect(d *model.DeviceRecord) bool {
	return d.Enabled && !s.cfg.Expiry.HasExpired(d.Key, d.Expires)
}
