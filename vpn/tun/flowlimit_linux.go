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

// Flow limits. All flows share the host's conntrack table, and flows to the same server share 64,000 NAT ports.
const (
	maxKernelFlows = 8192               // per address: an eighth of the NAT ports
	maxBranchFlows = 4 * maxKernelFlows // per branch and address family
	maxSources     = 1 << 18            // addresses with active flows, per family
)

// flowLimits holds the maximum number of tracked flows per address, and per branch and address family.
type flowLimits struct{ address, branch int }

// flowLimitsFor returns the limits for a conntrack table of the given size. A device gets at most half of the table, counting
// both address families.
func flowLimitsFor(size int) flowLimits {
	return flowLimits{min(maxKernelFlows, size/4), min(maxBranchFlows, size/4)}
}

func hostFlowLimits() flowLimits {
	text, _ := readSysctl("net/netfilter/nf_conntrack_max") // missing until the conntrack module is loaded
	if size, err := strconv.Atoi(text); err == nil && size > 0 {
		return flowLimitsFor(size)
	}
	return flowLimits{maxKernelFlows, maxBranchFlows}
}

// DroppedFlows returns how many first packets from the named interface the flow limits have dropped since its nft table was last
// written. It returns 0 if the table cannot be read.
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
	return setHead{name: "flows_" + f.name, keyType: f.addressType, flags: unix.NFT_SET_EVAL, size: maxSources}
}

// rateSet returns the set in which the kernel tracks each address's rate of new flows.
func (f ipFamily) rateSet() setHead {
	s := f.flowSet()
	s.name, s.flags, s.timeout = "rate_"+f.name, s.flags|unix.NFT_SET_TIMEOUT, time.Minute
	return s
}

// tooFast matches new flows above a rate of limit/4 per second, with a burst of limit. "ct count" walks the list of a source's
// flows, so without this rate limit a source at its flow limit would delay the packets of all devices.
func tooFast(limit int) term {
	rate := max(min(limit, maxKernelFlows)/4, 1)
	return newTerm(fmt.Sprintf("limit rate over %d/second burst %d packets", rate, limit),
		&expr.Limit{Type: expr.LimitTypePkts, Over: true, Rate: uint64(rate), Unit: expr.LimitTimeSecond, Burst: uint32(limit)})
}

func flowsUpTo(limit int) term {
	return newTerm(fmt.Sprintf("ct count %d", limit), &expr.Connlimit{Count: uint32(limit)})
}

func flowsOver(limit int) term {
	return newTerm(fmt.Sprintf("ct count over %d", limit), &expr.Connlimit{Count: uint32(limit), Flags: expr.NFT_CONNLIMIT_F_INV})
}

// perSource applies limit to each source address, keeping the state in set s. If s has a timeout, each packet renews it.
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

// flowRules returns the rules that drop the first packet of a flow from the tunnel that exceeds the limits. They match
// unconfirmed flows, because "ct state new" would also match later packets of an admitted flow that has had no reply.
func flowRules(c Config, limits flowLimits) (l ruleList) {
	l.add("flows", "first packets", iifname.match(is, c.Name), ctUnconfirmed, jump("admit"))
	for _, f := range ipFamilies {
		for _, networks := range c.Networks.ByDevice {
			l.add("admit", "rate of a branch", f.in(saddr, networks), tooFast(limits.branch), counter, drop)
			l.add("admit", "limit of a branch", f.in(saddr, networks), flowsOver(limits.branch), counter, drop)
		}
		// Keep branches out of the per-address set: a branch could fill it, and then no other address could start a flow.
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
