package tun

import (
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"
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
func (f ipFamily) flowSet() setHead {
	return setHead{name: "flows_" + f.name, keyType: f.addressType, flags: unix.NFT_SET_EVAL, size: mostSources}
}

// rateSet returns the set in which the kernel measures how fast each address begins flows.
func (f ipFamily) rateSet() setHead {
	s := f.flowSet()
	s.name, s.flags, s.timeout = "rate_"+f.name, s.flags|unix.NFT_SET_TIMEOUT, time.Minute
	return s
}

// tooFast matches first packets beyond a quarter of the limit per second, after a burst of the limit. Counting walks
// the list of a source's flows, so without this a source at its limit would delay the packets of all devices.
func tooFast(limit int) term {
	rate := max(min(limit, mostKernelFlows)/4, 1)
	return newTerm(fmt.Sprintf("limit rate over %d/second burst %d packets", rate, limit),
		&expr.Limit{Type: expr.LimitTypePkts, Over: true, Rate: uint64(rate), Unit: expr.LimitTimeSecond, Burst: uint32(limit)})
}

func flowsUpTo(limit int) term {
	return newTerm(fmt.Sprintf("ct count %d", limit), &expr.Connlimit{Count: uint32(limit)})
}

func flowsOver(limit int) term {
	return newTerm(fmt.Sprintf("ct count over %d", limit), &expr.Connlimit{Count: uint32(limit), Flags: expr.NFT_CONNLIMIT_F_INV})
}

// perSource applies a limit to each source address, whose state is kept in a set. Each packet renews a timeout.
func (f ipFamily) perSource(s setHead, limit term) term {
	verb, operation := "add", uint32(unix.NFT_DYNSET_OP_ADD)
	if s.timeout > 0 {
		verb, operation = "update", unix.NFT_DYNSET_OP_UPDATE
	}
	return term{
		text: fmt.Sprintf("%s @%s { %s saddr %s }", verb, s.name, f.header, limit.text), family: f.number,
		exprs: []expr.Any{f.loadAddress(saddr), &expr.Dynset{SrcRegKey: 1, SetName: s.name, Operation: operation, Exprs: limit.exprs}},
	}
}

// flowRules returns the rules that drop the first packet of a flow from the tunnel beyond the limits. "ct state new" would
// also match later packets of an admitted flow that has had no answer.
func flowRules(c Config, limits flowLimits) (l ruleList) {
	l.add("flows", "first packets", iifname.match(is, c.Name), ctUnconfirmed, jump("admit"))
	for _, f := range ipFamilies {
		for _, networks := range c.Networks.ByDevice {
			l.add("admit", "rate of a branch", f.in(saddr, networks), tooFast(limits.branch), counter, drop)
			l.add("admit", "limit of a branch", f.in(saddr, networks), flowsOver(limits.branch), counter, drop)
		}
		// A branch has enough addresses to fill the set, after which no other address would get a flow.
		l.add("admit", "within the limit of a branch", f.in(saddr, slices.Concat(c.Networks.ByDevice...)), accept)
		l.add("admit", "rate of an address", f.perSource(f.rateSet(), tooFast(limits.address)), counter, drop)
		l.add("admit", "within the limit", f.perSource(f.flowSet(), flowsUpTo(limits.address)), accept)
	}
	l.add("admit", "limit of an address", counter, drop)
	return l
}

// checkFlowRules returns an error if the kernel cannot count flows. It changes nothing.
func (n *nat) checkFlowRules() error {
	return n.replacement(flowRules(Config{Name: n.name}, flowLimits{1, 1})).check()
}
