package metrics

import (
	"runtime"
	"slices"

	"gatemesh/node/api"
	"gatemesh/node/monitor/health"
	"gatemesh/node/network/dns"
)

func (out sink) gateway(s *Snapshot) {
	out.gauge("build_info", "Always 1; the labels describe the program.", "version", "goversion")(1, s.Version, runtime.Version())
	out.gauge("gateway_info", "Always 1; the labels describe this gateway.", "gateway", "id", "mesh", "site", "dataplane")(
		1, s.Name, s.ID, s.Cluster, s.Site, s.Dataplane)
	state := out.gauge("state", "1 for the state of this gateway. It takes new devices while active or standby.", "state")
	for _, name := range health.Roles {
		state(bit(name == string(s.State)), name)
	}
	out.gauge("connected_devices", "Devices that have a session with this gateway.")(float64(s.Connected))
	out.gauge("capacity_devices", "Maximum number of devices that this gateway serves.")(float64(s.Capacity))
	out.gauge("dependent_devices", "Connected devices in the cluster that are known to lose their connection if one gateway fails.")(float64(s.Dependent))

	holds := out.gauge("virtual_address_held", "1 if this gateway holds the virtual address.", "address")
	for address, held := range s.Virtual {
		holds(bit(held), address)
	}
	if !s.Certificate.IsZero() {
		out.gauge("certificate_expiry_timestamp_seconds", "When the certificate of the admin port expires.")(timestamp(s.Certificate))
	}
	out.countBy("logins_total", "Login attempts at this gateway.", "outcome", s.Logins)

	firing := out.gauge("alerts_firing", "Firing alerts in the cluster, including silenced ones.", "severity")
	firing(float64(s.Alerts.Warning), api.SeverityWarning)
	firing(float64(s.Alerts.Critical), api.SeverityCritical)
	out.countBy("alert_deliveries_total", "Attempts of this gateway to send a message to a receiver.", "outcome",
		map[string]uint64{"sent": s.Alerts.Sent, "failed": s.Alerts.Failed})
}

// problems counts by check name. A check's text would be a bad label: it contains device names and changing numbers.
func (out sink) problems(checks []api.Check) {
	type problem struct{ check, result string }
	counts := map[problem]float64{}
	for _, c := range checks {
		for _, result := range []string{api.Warn, api.Fail} {
			counts[problem{c.Name, result}] += bit(c.Result == result)
		}
	}
	add := out.gauge("problems", "Warnings and failures that gatemesh doctor explains. A check without any may be missing.", "check", "result")
	for p, n := range counts {
		add(n, p.check, p.result)
	}
}

func (out sink) store(s Store) {
	out.gauge("configured_devices", "Devices of the cluster, connected or not.")(float64(s.Devices))
	out.gauge("wireguard_keys", "WireGuard keys of the cluster. More than 1: an old one is still answered.")(float64(s.WireGuardKeys))
	out.gauge("store_size_bytes", "Space that the store takes on the disk, with its reserve.")(float64(s.Size))
	out.gauge("history_size_bytes", "Space that the history takes on the disk.")(float64(s.HistorySize))
	out.count("store_commits_total", "Writes to the disk, each of one or more changes made here or elsewhere.", s.Commits)
	out.gauge("store_read_only", "1 while changes are refused because the disk is nearly full.")(bit(s.ReadOnly))
	if s.DiskSize > 0 {
		out.gauge("disk_free_bytes", "Free space on the volume of the data directory.")(float64(s.DiskFree))
		out.gauge("disk_size_bytes", "Size of the volume of the data directory.")(float64(s.DiskSize))
	}
}

func (out sink) networks(all []api.Network) {
	gateways := out.gauge("network_gateways", "Gateways that offer the network.", "network")
	healthy := out.gauge("network_healthy_gateways", "Gateways of the network that are up, take new flows and fail no probe.", "network")
	reachable := out.gauge("network_reachable", "1 if this gateway has an exit to the network, healthy or not.", "network")
	for _, n := range all {
		well := 0.0
		for _, e := range n.Exits {
			well += bit(e.Health == api.ExitHealthy)
		}
		gateways(float64(len(n.Exits)), n.Name)
		healthy(well, n.Name)
		reachable(bit(slices.ContainsFunc(n.Exits, func(e api.Exit) bool { return e.Rank > 0 })), n.Name)
	}
}

func (out sink) names(c dns.Counters) {
	out.countBy("dns_queries_total", "Queries of devices inside the tunnel.", "outcome", map[string]uint64{
		"own": c.Own, "cached": c.Cached, "forwarded": c.Forwarded, "failed": c.Failed, "busy": c.Busy,
	})
	out.count("dns_public_queries_total", "Queries answered outside the tunnel.", c.Public)
}
