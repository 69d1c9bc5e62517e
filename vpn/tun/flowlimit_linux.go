package tun

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"sigs.k8s.io/knftables"
)

// Flows share the host's connection tracking table and, towards one server, the 64,000 ports of NAT.
const (
	mostKernelFlows = 8192                // of one address: an eighth of the ports
	mostBranchFlows = 4 * mostKernelFlows // of all addresses of one family behind a device
	mostSources     = 1 << 18             // addresses of one family that have flows at a time
)

// flowLimits are how many tracked flows an address may have, and the networks of one family behind a device.
type flowLimits struct{ address, branch int }

// flowLimitsFor returns the limits for a connection tracking table of a size. With both address families, a device gets
// at most half of the table.
func flowLimitsFor(size int) flowLimits {
	return flowLimits{min(mostKernelFlows, size/4), min(mostBranchFlows, size/4)}
}

// hostFlowLimits returns the limits for this host.
func hostFlowLimits() flowLimits {
	text, _ := readSysctl("net/netfilter/nf_conntrack_max") // missing until the first table has loaded the module
	if size, err := strconv.Atoi(text); err == nil && size > 0 {
		return flowLimitsFor(size)
	}
	return flowLimits{mostKernelFlows, mostBranchFlows}
}

// DroppedFlows returns how many first packets of flows from an interface were dropped at the limits since its nft table
// was last written. It returns 0 if the table cannot be read.
func DroppedFlows(name string) (packets uint64) {
	s, err := openRuleset()
	if err != nil {
		return 0
	}
	defer s.close()
	for _, r := range s.rules(&nftables.Table{Family: nftables.TableFamilyINet, Name: tableOf(name)}, "admit") {
		for _, e := range r.Exprs {
			if counter, ok := e.(*expr.Counter); ok {
				packets += counter.Packets
			}
		}
	}
	return packets
}

// flowSet returns the set in which the kernel counts the flows of each address.
func (f ipFamily) flowSet() *knftables.Set {
	return &knftables.Set{
		Name: "flows_" + f.name, Type: f.name + "_addr", Flags: []knftables.SetFlag{knftables.DynamicFlag}, Size: new(uint64(mostSources)),
	}
}

// rateSet returns the set in which the kernel measures how fast each address begins flows.
func (f ipFamily) rateSet() *knftables.Set {
	s := f.flowSet()
	s.Name, s.Timeout = "rate_"+f.name, new(time.Minute)
	return s
}

// tooFast matches first packets beyond a quarter of the limit per second, after a burst of the limit. Counting walks
// the list of a source's flows, so without this a source at its limit would delay the packets of all devices.
func tooFast(limit int) string {
	return fmt.Sprintf("limit rate over %d/second burst %d packets", max(min(limit, mostKernelFlows)/4, 1), limit)
}

// flowRules returns the rules that drop the first packet of a flow from the tunnel beyond the limits. "ct state new" would
// also match later packets of an admitted flow that has had no answer.
func flowRules(c Config, limits flowLimits) (l ruleList) {
	l.add("flows", "first packets", "iifname", quoted(c.Name), "ct status & confirmed == 0 jump admit")
	for _, f := range ipFamilies {
		for _, networks := range c.Networks.ByDevice {
			l.add("admit", "rate of a branch", f.in("saddr", networks), tooFast(limits.branch), "counter drop")
			l.add("admit", "limit of a branch", f.in("saddr", networks), fmt.Sprintf("ct count over %d counter drop", limits.branch))
		}
		// A branch has enough addresses to fill the set, after which no other address would get a flow.
		l.add("admit", "within the limit of a branch", f.in("saddr", slices.Concat(c.Networks.ByDevice...)), "accept")
		l.add("admit", "rate of an address", fmt.Sprintf("update @%s { %s saddr %s } counter drop", f.rateSet().Name, f.header, tooFast(limits.address)))
		l.add("admit", "within the limit", fmt.Sprintf("add @%s { %s saddr ct count %d } accept", f.flowSet().Name, f.header, limits.address))
	}
	l.add("admit", "limit of an address", "counter drop")
	return l
}

// checkFlowRules returns an error if the kernel cannot count flows. It changes nothing.
func (n *nat) checkFlowRules() error {
	ctx, cancel := context.WithTimeout(context.Background(), nftTimeout)
	defer cancel()
	if err := n.nft.Check(ctx, n.transaction(flowRules(Config{Name: n.name}, flowLimits{1, 1}))); err != nil {
		return nftError{err}
	}
	return nil
}
