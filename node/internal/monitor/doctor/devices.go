package doctor

import (
	"fmt"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/internal/monitor/devices"
	"gatemesh/node/internal/monitor/redundancy"
	"gatemesh/node/internal/problem"
	"gatemesh/vpn"
)

// checkDevices reports devices that expire soon, are locked out, are used twice, or misread their files.
func (d *Doctor) checkDevices() []api.Check {
	expiring := d.cfg.Expiry.Expiring()
	all := problem.DevicesExpire.If(expiring != "",
		"see `gatemesh device list`, and renew with `gatemesh device set NAME --expires 90d`", "%s", expiring)
	for _, a := range d.cfg.Alarms.Alarms() {
		switch a.Problem {
		case api.ClockWentBack:
			all = append(all, problem.DeviceLockedOut.About(a.Name,
				fmt.Sprintf("device %s is locked out: its clock went back, so its handshakes look like replays",
					a.Name),
				fmt.Sprintf("`gatemesh device reset-clock %s` lets it connect again", a.Name)))
		case api.FileMisread:
			all = append(all, problem.DeviceMisreadsFile.About(a.Name,
				fmt.Sprintf("device %s has misread its file: it sends traffic to a backup peer, which drops it",
					a.Name), api.MisreadHint(a.Name)))
		default:
			all = append(all, d.usedTwice(a))
		}
	}
	return all
}

func (d *Doctor) usedTwice(a devices.Alarm) api.Check {
	second := vpn.AddrText(a.Addresses[1])
	if a.Addresses[1].Port() == 0 {
		second = a.Addresses[1].Addr().String()
	}
	text := fmt.Sprintf("device %s is used at two addresses at once: %s and %s",
		a.Name, vpn.AddrText(a.Addresses[0]), second)
	hint := "give each machine its own file with `gatemesh device add`; if one of the machines is not yours, run `gatemesh device rekey %s`"
	if device, err := d.cfg.Store.Device(a.Device); err == nil && device.Enrolment.Identity != "" {
		hint = "two machines have the same TPM or serial number; if one of the machines is not yours, run `gatemesh device disable %s`"
	}
	return problem.DeviceUsedTwice.About(a.Name, text, fmt.Sprintf(hint, a.Name))
}

const largerPoolHint = "remove devices that are no longer needed, or choose a larger pool with `gatemesh cluster set pool PREFIX`"

// checkPool warns if devices have percent of the addresses from which new devices get theirs.
func (d *Doctor) checkPool(percent int) []api.Check {
	pool, err := d.cfg.Store.Pool()
	if err != nil {
		return problem.Failed("pool", err)
	}
	prefix := pool.Prefixes[0]
	size := int64(1)<<(32-prefix.Bits()) - 3 // without the network's, the gateways' and the broadcast address
	isFull := func(used int64) bool { return 100*used >= int64(percent)*size }
	if !isFull(2 * int64(d.cfg.Store.CountDevices())) { // spares the scan; few devices have more than one IPv4 address
		return nil
	}
	var used int64
	for _, device := range d.cfg.Store.Devices() {
		for _, a := range device.Addresses {
			if prefix.Contains(a) {
				used++
			}
		}
	}
	return problem.PoolNearlyFull.If(isFull(used), largerPoolHint, "devices have %d of the %d addresses in the pool %s",
		used, size, prefix)
}

// checkAddresses reports the devices that were given an address which another gateway had given to another device. Such
// a device gets a new address within seconds, unless the pool is full.
func (d *Doctor) checkAddresses() (all []api.Check) {
	claims, err := d.cfg.Store.AddressConflicts()
	if err != nil {
		return problem.Failed("addresses", err)
	}
	for _, c := range claims {
		if !c.Keeps {
			all = append(all, problem.DeviceWithoutAddress.About(c.Name,
				fmt.Sprintf("device %s has lost its address %s to another device, and has no new address yet",
					c.Name, c.Address),
				fmt.Sprintf("if the pool is full, %s; then give the device a new file with `gatemesh device file %s`",
					largerPoolHint, c.Name)))
		}
	}
	return all
}

// checkBranches reports the networks behind devices that are not routed, and the standby routers that do not fit their
// primaries.
func (d *Doctor) checkBranches() (all []api.Check) {
	for _, b := range d.cfg.Store.Branches() {
		standbyHint := fmt.Sprintf("give it the branch with `gatemesh device set %s --primary`, "+
			"or end its role with `gatemesh device set %[1]s --standby-for ''`", b.Name)
		if b.Misfit != "" {
			hint := fmt.Sprintf("run `gatemesh device set %s --probe ADDRESS`; then renew its file", b.Name)
			if b.Misfit == cluster.MisfitNoPrimary {
				hint = standbyHint
			}
			all = append(all, problem.Branches.About(b.Name, fmt.Sprintf("standby router %q %s", b.Name, b.Misfit), hint))
		}
		if len(b.Unusable) == 0 {
			continue
		}
		hint := fmt.Sprintf("remove the conflict, or change the network with `gatemesh device set %s --networks LIST`", b.Name)
		if device, err := d.cfg.Store.DeviceRecord(b.Key); err == nil && device.IsStandby() {
			hint = standbyHint
		}
		all = append(all, problem.Branches.About(b.Name, b.Unusable[0].Error()+", and is not routed", hint))
	}
	return all
}

// checkDependents warns of devices that would be cut off if one gateway failed.
func (d *Doctor) checkDependents() []api.Check {
	exposure := d.cfg.Assessor.Exposure(d.cfg.Sessions.Gateways())
	if exposure.Certain+exposure.Uncertain == 0 {
		return nil
	}
	hint := "`gatemesh device list` marks them; most need a new file, and `gatemesh device show NAME` says what each device needs"
	if b := d.cfg.Sessions.BalancerOf(d.cfg.Self); b.Address != "" && !b.Checked {
		hint = redundancy.HealthCheckHint
	}
	return []api.Check{problem.DevicesDependent.New(describeDependents(exposure), hint)}
}

func describeDependents(e redundancy.Exposure) string {
	text := fmt.Sprintf("%d devices depend on one gateway", e.Certain)
	switch {
	case e.Certain == 0 && e.Uncertain == 1:
		return "1 device may depend on one gateway"
	case e.Certain == 0:
		return fmt.Sprintf("%d devices may depend on one gateway", e.Uncertain)
	case e.Certain == 1:
		text = "1 device depends on one gateway"
	}
	if e.Uncertain > 0 {
		text += fmt.Sprintf(", and %d more may", e.Uncertain)
	}
	return text
}
