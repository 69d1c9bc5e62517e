package nft

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"github.com/google/nftables/xt"
	"golang.org/x/sys/unix"
)

// GatewayPrefix starts the names of the gateways' tables, which are no part of the host's firewall.
const GatewayPrefix = "gatemesh"

// GatewayGroup is the link group of all gateway interfaces. Rules match this group to leave the packets of other
// gateways on the same host to those gateways' tables.
const GatewayGroup = 0x676d

// BlockingChains returns the host firewall's chains, such as "ip filter FORWARD", that drop all TCP connections of one
// of the pools from the tunnel to all uplinks of that pool. routed asks about flows that conntrack does not track.
func BlockingChains(
	tunnel Port, pools []netip.Prefix, uplinks func(pool netip.Prefix) []Port, routed bool,
) (chains []string, err error) {
	s, err := openRuleset()
	if err != nil {
		return nil, err
	}
	defer s.close()
	forward := s.forwardChains()
	for _, pool := range pools {
		ways := uplinks(pool)
		for _, c := range forward {
			passes := func(uplink Port) bool {
				p := probe{devices: pool, tunnel: tunnel, uplink: uplink, protocol: unix.IPPROTO_TCP, routed: routed}
				there, _ := s.drops(c, p, false)
				p.reply = true
				back, _ := s.drops(c, p, false)
				return !there && !back
			}
			if len(ways) > 0 && !slices.ContainsFunc(ways, passes) && !slices.Contains(chains, chainName(c)) {
				chains = append(chains, chainName(c))
			}
		}
	}
	if s.err != nil {
		return nil, s.err
	}
	return chains, nil
}

// Opening lists the source prefixes that the host's firewall must accept from the tunnel.
type Opening struct {
	Tracked   []netip.Prefix
	Untracked []netip.Prefix // for flows that conntrack does not track
}

// Open adds accept rules for packets from the tunnel, and their replies, to each chain that would drop them. A separate
// table would not work, because any chain can drop a packet that another chain has accepted.
func (o Opening) Open(tunnel Port) (changed bool, err error) {
	s, err := openRuleset()
	if err != nil {
		return false, err
	}
	defer s.close()
	ways := directions(tunnel)
	for _, c := range s.forwardChains() {
		for _, p := range ways {
			pools := o.Tracked
			if p.routed {
				pools = o.Untracked
			}
			opened, failure := s.openChain(c, p, pools)
			changed = changed || (opened && failure == nil)
			if err == nil {
				err = failure
			}
		}
	}
	if err != nil {
		return changed, err
	}
	return changed, s.err
}

// directions returns a probe for each rule that Opening.Open may add to a chain.
func directions(tunnel Port) []probe {
	return []probe{
		{tunnel: tunnel},
		{tunnel: tunnel, reply: true},
		{tunnel: tunnel, routed: true},
		{tunnel: tunnel, reply: true, routed: true},
	}
}

// openChain ensures that base chain c has the accept rule for p's direction if any pool needs the rule, and removes the
// rule otherwise. The rule is placed after specific drop rules and before the catch-all drop. openChain reports whether
// the chain was blocking the traffic.
//
// Chains that c jumps to are never changed. Such a chain may also be used for input traffic, or by rules that drop
// packets on purpose, and an accept rule there would let those packets through too.
func (s *ruleset) openChain(c *nftables.Chain, p probe, pools []netip.Prefix) (opened bool, err error) {
	rules := s.rules(c.Table, c.Name)
	comment := p.comment()
	// the accept rule covers all pools, so it must come after each pool's own rules
	end := 0
	closedAt := map[int][]probe{} // by the index of the rule that drops the probe
	for _, p.devices = range pools {
		if all, at := s.drops(c, p, true); all {
			end = max(end, at)
			closedAt[at] = append(closedAt[at], p)
		} else {
			end = max(end, min(at+1, len(rules)))
		}
	}
	closed := closedAt[end]
	forbids := func(r *nftables.Rule) bool {
		return slices.ContainsFunc(closed, func(p probe) bool { return s.mayDrop(r, p) })
	}
	own := slices.IndexFunc(rules[:end], func(r *nftables.Rule) bool { return hasComment(r, comment) })
	switch {
	case s.err != nil:
		return false, s.err
	case len(closed) == 0:
		return false, s.remove(c, comment)
	case own >= 0 && !slices.ContainsFunc(rules[own:end], forbids):
		return false, nil
	case end < len(rules):
		return own < 0, s.accept(c, p, rules[end].Handle)
	}
	return own < 0, s.accept(c, p, 0)
}

// CloseFirewall removes the rules of Opening.Open.
func CloseFirewall(name string) error {
	s, err := openRuleset()
	if err != nil {
		return err
	}
	defer s.close()
	for _, c := range s.forwardChains() {
		for _, p := range directions(Port{Name: name}) {
			if failure := s.remove(c, p.comment()); err == nil {
				err = failure
			}
		}
	}
	if err != nil {
		return err
	}
	return s.err
}

// comment returns the comment of the accept rule for p's direction.
func (p probe) comment() string {
	switch {
	case p.routed && p.reply:
		return "gatemesh: routed to " + p.tunnel.Name
	case p.routed:
		return "gatemesh: routed from " + p.tunnel.Name
	case p.reply:
		return "gatemesh: replies to " + p.tunnel.Name
	}
	return "gatemesh: from " + p.tunnel.Name
}

// accept adds the accept rule for p's direction to chain c. The last parameter is the handle of the rule in front of
// which it is inserted. A handle of 0 appends the rule.
func (s *ruleset) accept(c *nftables.Chain, p probe, before uint64) error {
	name := p.tunnel.Name
	comment := p.comment()
	if err := s.remove(c, comment); err != nil { // it may exist at the wrong position
		return err
	}
	key := expr.MetaKeyIIFNAME
	if p.reply {
		key = expr.MetaKeyOIFNAME
	}
	var state []expr.Any
	if p.reply || p.routed {
		state = inState(c, p)
	}
	exprs := slices.Concat(
		[]expr.Any{&expr.Meta{Key: key, Register: 1}, &expr.Cmp{Register: 1, Data: append([]byte(name), 0)}},
		state,
		[]expr.Any{&expr.Counter{}, &expr.Verdict{Kind: expr.VerdictAccept}},
	)
	r := &nftables.Rule{Table: c.Table, Chain: c, Position: before, UserData: commentData(comment), Exprs: exprs}
	if before == 0 {
		s.conn.AddRule(r)
	} else {
		s.conn.InsertRule(r)
	}
	return s.commit(c)
}

// inState returns a conntrack match. If p.routed is set, it matches untracked packets; otherwise it matches established
// and related packets. For a chain managed by iptables-nft, the result is an xt match. A native `ct state` match would
// make iptables reject the whole table, which breaks Docker and ufw.
func inState(c *nftables.Chain, p probe) []expr.Any {
	related := expr.CtStateBitRELATED
	if p.routed {
		related = 0
	}
	if c.Name == "FORWARD" && c.Table.Family != nftables.TableFamilyINet {
		var info xt.ConntrackMtinfo3
		info.MatchFlags = uint16(xt.ConntrackState)
		info.StateMask = uint16(p.xtState() | related)
		return []expr.Any{&expr.Match{Name: "conntrack", Rev: 3, Info: &info}}
	}
	return []expr.Any{
		&expr.Ct{Key: expr.CtKeySTATE, Register: 1},
		&expr.Bitwise{
			SourceRegister: 1, DestRegister: 1, Len: 4, Mask: native32(p.state() | related), Xor: native32(0),
		},
		&expr.Cmp{Op: expr.CmpOpNeq, Register: 1, Data: native32(0)},
	}
}

// remove deletes the chain's rules with the given comment.
func (s *ruleset) remove(c *nftables.Chain, comment string) error {
	for _, r := range s.rules(c.Table, c.Name) {
		if !hasComment(r, comment) {
			continue
		}
		err := s.conn.DelRule(r)
		if err == nil {
			err = s.commit(c)
		}
		if err != nil && !errors.Is(err, unix.ENOENT) {
			return err
		}
	}
	return nil
}

// commit sends the pending change of a chain.
func (s *ruleset) commit(c *nftables.Chain) error {
	delete(s.chains, objectName{c.Table.Family, c.Table.Name, c.Name})
	if err := s.conn.Flush(); err != nil {
		return fmt.Errorf("change chain %s: %w", chainName(c), err)
	}
	return nil
}

// DescribeFirewall lists the host's forward chains, and the accept rules that [Opening.Open] has added for an
// interface.
func DescribeFirewall(name string) (lines []string, err error) {
	s, err := openRuleset()
	if err != nil {
		return nil, err
	}
	defer s.close()
	for _, c := range s.forwardChains() {
		rules := s.rules(c.Table, c.Name)
		lines = append(lines, fmt.Sprintf("chain %s has %d rules", chainName(c), len(rules)))
		for i, r := range rules {
			for _, p := range directions(Port{Name: name}) {
				if hasComment(r, p.comment()) {
					lines = append(lines, fmt.Sprintf("\trule %d accepts, %s", i+1, p.comment()))
				}
			}
		}
	}
	return lines, s.err
}
