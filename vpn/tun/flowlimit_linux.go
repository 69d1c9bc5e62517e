package tun

import (
	"context"
	"fmt"
	"strconv"

	"sigs.k8s.io/knftables"
)

// Flows share the host's connection tracking table and, towards one server, the 64,000 ports of NAT.
const (
	mostKernelFlows = 8192    // of one address: an eighth of the ports
	branchFactor    = 4       // a branch's network, whose router may use any number of addresses, gets this many times as much
	mostSources     = 1 << 18 // addresses of one family that have flows at a time
)

// flowLimit returns how many tracked flows one address may have.
func flowLimit() int {
	text, _ := readSysctl("net/netfilter/nf_conntrack_max") // missing until the first table has loaded the module
	if size, err := strconv.Atoi(text); err == nil && size > 0 {
		return min(mostKernelFlows, size/8)
	}
	return mostKernelFlows
}

// flowSet returns the set in which the kernel counts the flows of each address.
func (f ipFamily) flowSet() *knftables.Set {
	return &knftables.Set{
		Name: "flows_" + f.name, Type: f.name + "_addr", Flags: []knftables.SetFlag{knftables.DynamicFlag}, Size: new(uint64(mostSources)),
	}
}

// flowRules returns the rules that drop the first packet of a flow from the tunnel beyond the limits. "ct state new" would
// also match later packets of an admitted flow that has had no answer.
func flowRules(c Config, limit int) (l ruleList) {
	l.add("flows", "first packets", "iifname", quoted(c.Name), "ct status & confirmed == 0 jump admit")
	for _, f := range ipFamilies {
		for _, p := range ofFamily(c.Networks.Branches, f.is) {
			l.add("admit", "limit of a branch", fmt.Sprintf("%s saddr %s ct count over %d counter drop", f.header, p, branchFactor*limit))
		}
		l.add("admit", "within the limit", fmt.Sprintf("add @%s { %s saddr ct count %d } accept", f.flowSet().Name, f.header, limit))
	}
	l.add("admit", "limit of an address", "counter drop")
	return l
}

// checkFlowRules returns an error if the kernel cannot count flows. It changes nothing.
func (n *nat) checkFlowRules() error {
	ctx, cancel := context.WithTimeout(context.Background(), nftTimeout)
	defer cancel()
	if err := n.nft.Check(ctx, n.transaction(flowRules(Config{Name: n.name}, 1))); err != nil {
		return nftError{err}
	}
	return nil
}
