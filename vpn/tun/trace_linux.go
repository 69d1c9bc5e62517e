package tun

import (
	"bytes"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"
)

// outcomes is the set of possible results of a rule or chain for a probe's packets.
type outcomes int

const (
	accepted  outcomes = 1 << iota
	dropped            // or rejected
	returned           // to the calling chain, or to the policy
	continued          // with the next rule
)

// trace simulates a probe's path through the chains of one table (like nf_tables_core.c nft_do_chain).
type trace struct {
	probe
	ruleset *ruleset
	table   *nftables.Table
	general bool                // skip rules that match only some packets, and openFirewall's rules
	chains  map[string]outcomes // cached results of visited chains
}

// drops reports whether a base chain drops all packets of a probe. at is the index of the rule that no packet gets past: the
// number of rules stands for the policy, and -1 for a chain of another family. If general is set, drops ignores rules that match
// only some of the packets.
func (s *ruleset) drops(c *nftables.Chain, p probe, general bool) (all bool, at int) {
	if f := c.Table.Family; f != nftables.TableFamilyINet && f != p.family() {
		return false, -1
	}
	t := trace{p, s, c.Table, general, map[string]outcomes{}}
	o, at := t.follow(c.Name)
	if c.Policy != nil && *c.Policy == nftables.ChainPolicyDrop {
		return o&accepted == 0, at
	}
	return o == dropped, at
}

// mayDrop reports whether a rule drops any packets of a probe.
func (s *ruleset) mayDrop(r *nftables.Rule, p probe) bool {
	return trace{p, s, r.Table, false, map[string]outcomes{}}.rule(r)&dropped != 0
}

func (t trace) follow(chain string) (all outcomes, last int) {
	rules := t.ruleset.rules(t.table, chain)
	for i, r := range rules {
		o := t.rule(r)
		if all |= o &^ continued; o&continued == 0 {
			return all, i
		}
	}
	return all | returned, len(rules)
}

func (t trace) rule(r *nftables.Rule) outcomes {
	if t.general && hasComment(r, t.comment()) {
		return continued
	}
	var b registers
	m := always
	for _, e := range r.Exprs {
		if t.load(&b, e) {
			continue
		}
		if o, ok := t.statement(&b, e); ok {
			return t.conditional(m, o)
		}
		if m = min(m, t.condition(&b, e)); m == never {
			break
		}
		b = registers{} // the library omits loads that it cannot decode
	}
	return continued
}

// conditional returns the outcomes of a rule whose condition evaluates to m and whose statement has the outcomes o.
func (t trace) conditional(m match, o outcomes) outcomes {
	switch {
	case m == always:
		return o
	case m == never || t.general:
		return continued
	}
	return o | continued
}

func (t trace) condition(b *registers, e expr.Any) match {
	switch e := e.(type) {
	case *expr.Counter, *expr.Objref, *expr.Log, *expr.Immediate:
		return always
	case *expr.Match:
		return t.matches(e)
	case *expr.Cmp:
		if e.Op == expr.CmpOpEq || e.Op == expr.CmpOpNeq {
			return b.equals(offsetOf(e.Register), e.Data).invertedIf(e.Op == expr.CmpOpNeq)
		}
	case *expr.Lookup:
		s, m := t.ruleset.set(t.table, e.SetName), never
		for i := range s.elements {
			m = max(m, b.hits(offsetOf(e.SourceRegister), s, i))
		}
		return m.invertedIf(e.Invert)
	}
	return maybe
}

// statement reports whether e is a terminal statement, and returns its outcomes.
func (t trace) statement(b *registers, e expr.Any) (outcomes, bool) {
	switch e := e.(type) {
	case *expr.Verdict:
		return t.verdict(*e), true
	case *expr.Reject:
		return dropped, true
	case *expr.Queue: // a userspace program decides
		return accepted | dropped, true
	case *expr.Target:
		if e.Name == "NFQUEUE" {
			return accepted | dropped, true
		}
		return dropped, e.Name == "REJECT"
	case *expr.Lookup:
		if e.IsDestRegSet && e.DestRegister == unix.NFT_REG_VERDICT {
			return t.verdictMap(b, e), true
		}
	}
	return 0, false
}

func (t trace) verdictMap(b *registers, e *expr.Lookup) outcomes {
	s, all := t.ruleset.set(t.table, e.SetName), continued
	for i, element := range s.elements {
		m := b.hits(offsetOf(e.SourceRegister), s, i)
		v := element.Val // the netlink attributes NFTA_VERDICT_CODE and, for a jump, NFTA_VERDICT_CHAIN
		if m == never || len(v) < 8 {
			continue
		}
		chain := bytes.TrimRight(v[min(12, len(v)):], "\x00")
		o := t.verdict(expr.Verdict{Kind: expr.VerdictKind(int32(be.Uint32(v[4:]))), Chain: string(chain)})
		if m == always {
			return o
		}
		all |= t.conditional(m, o)
	}
	return all
}

func (t trace) verdict(v expr.Verdict) outcomes {
	switch v.Kind {
	case expr.VerdictDrop:
		return dropped
	case expr.VerdictReturn:
		return returned
	case expr.VerdictContinue, expr.VerdictBreak:
		return continued
	case expr.VerdictJump, expr.VerdictGoto:
		o, ok := t.chains[v.Chain]
		if !ok {
			t.chains[v.Chain] = returned // guards against loops if the rules change while being read
			o, _ = t.follow(v.Chain)
			t.chains[v.Chain] = o
		}
		if v.Kind == expr.VerdictJump && o&returned != 0 {
			return o&^returned | continued
		}
		return o
	default:
		return accepted
	}
}
