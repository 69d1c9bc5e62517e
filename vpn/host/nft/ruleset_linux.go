package nft

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"github.com/google/nftables/userdata"
	"github.com/google/nftables/xt"
	"github.com/mdlayher/netlink"
	"go4.org/netipx"
	"golang.org/x/net/ipv6"
	"golang.org/x/sys/unix"
)

// rulesetTimeout limits the lifetime of a ruleset, because the library may wait forever for replies to a rejected
// batch.
const rulesetTimeout = 5 * time.Second

// ruleset reads the host's nftables lazily over netlink and caches each part. Unlike `nft --json`, this needs no
// subprocess and shows the parameters of iptables-nft matches.
type ruleset struct {
	conn   *nftables.Conn
	socket *netlink.Conn // the socket of conn
	chains map[objectName][]*nftables.Rule
	sets   map[objectName]set
	err    error // first read error; unreadable parts count as empty
}

type objectName struct {
	family      nftables.TableFamily
	table, name string
}

// set is an nftables set or map. An interval extends from its element to the next element.
type set struct {
	intervals bool
	elements  []element // ascending
}

func openRuleset() (*ruleset, error) {
	s := &ruleset{chains: map[objectName][]*nftables.Rule{}, sets: map[objectName]set{}}
	conn, err := nftables.New(nftables.AsLasting(), nftables.WithSockOptions(func(c *netlink.Conn) error {
		s.socket = c
		return c.SetDeadline(time.Now().Add(rulesetTimeout))
	}))
	if err != nil {
		return nil, fmt.Errorf("read nftables: %w", err)
	}
	s.conn = conn
	return s, nil
}

func (s *ruleset) close() { _ = s.conn.CloseLasting() } // nothing is pending

// forwardChains returns the active IP base chains on the forward hook, except those in gateways' tables.
func (s *ruleset) forwardChains() []*nftables.Chain {
	chains, err := s.conn.ListChains()
	s.fail("chains", err)
	return slices.DeleteFunc(chains, func(c *nftables.Chain) bool {
		isGateway := c.Table.Family == nftables.TableFamilyINet && strings.HasPrefix(c.Table.Name, GatewayPrefix)
		if familyNames[c.Table.Family] == "" || isGateway ||
			c.Hooknum == nil || *c.Hooknum != *nftables.ChainHookForward {
			return true
		}
		table, err := s.conn.ListTableOfFamily(c.Table.Name, c.Table.Family)
		s.fail("table "+c.Table.Name, err)
		const dormant = 1 | 1<<24 // the library reads the flags in the host's byte order
		return err != nil || table.Flags&dormant != 0
	})
}

func (s *ruleset) rules(t *nftables.Table, chain string) []*nftables.Rule {
	key := objectName{t.Family, t.Name, chain}
	if _, ok := s.chains[key]; !ok {
		rules, err := readRules(s.socket, key)
		s.fail("chain "+chain, err)
		s.chains[key] = rules
	}
	return s.chains[key]
}

func (s *ruleset) set(t *nftables.Table, name string) set {
	key := objectName{t.Family, t.Name, name}
	found, ok := s.sets[key]
	if ok {
		return found
	}
	found, err := readSet(s.socket, key)
	s.fail("set "+name, err)
	slices.SortFunc(found.elements, func(a, b element) int {
		if a.intervalEnd { // sort an interval's end before the start of the next
			return cmp.Or(bytes.Compare(a.key, b.key), -1)
		}
		return cmp.Or(bytes.Compare(a.key, b.key), 1)
	})
	s.sets[key] = found
	return found
}

func (s *ruleset) fail(what string, err error) {
	if err != nil && s.err == nil {
		s.err = fmt.Errorf("read nft %s: %w", what, err)
	}
}

var familyNames = map[nftables.TableFamily]string{
	nftables.TableFamilyINet: "inet", nftables.TableFamilyIPv4: "ip", nftables.TableFamilyIPv6: "ip6",
}

// chainName formats a chain's name like nft.
func chainName(c *nftables.Chain) string {
	return familyNames[c.Table.Family] + " " + c.Table.Name + " " + c.Name
}

func commentData(text string) []byte { return userdata.AppendString(nil, userdata.TypeComment, text) }

// hasComment reports whether a rule has the given comment, in the format of nft or iptables-restore. It searches the
// rule's user data without decoding it, because other programs store arbitrary bytes there.
func hasComment(r *nftables.Rule, text string) bool {
	for _, e := range r.Exprs {
		if m, ok := e.(*expr.Match); ok {
			if c, ok := m.Info.(*xt.Comment); ok && string(*c) == text {
				return true
			}
		}
	}
	return bytes.Contains(r.UserData, commentData(text))
}

// probe is a symbolic packet for simulating firewall rules. Only some of its fields are known, and it stands for all
// forwarded device packets that agree with those fields.
type probe struct {
	devices  netip.Prefix
	tunnel   Port // the gateway's interface
	uplink   Port // the other interface
	protocol byte // 0: any
	reply    bool // a reply to a device; otherwise the first packet from a device
	routed   bool // untracked by conntrack
}

// Port identifies a network interface. Zero fields are unknown.
type Port struct {
	Name  string
	Index int
}

// match says whether a condition holds for the packets of a probe.
type match int

const (
	never match = iota
	maybe       // holds for some packets, or the condition cannot be evaluated
	always
)

func (m match) invertedIf(invert bool) match {
	if invert {
		return always - m
	}
	return m
}

// registers models the registers of an nftables rule. The `known` field is a mask of the bits whose value is known.
// Unknown bits are 0 in the `value` field.
type registers struct{ value, known [80]byte }

// offsetOf returns a register's byte offset. Numbers below 8 are 16-byte registers, which alias the 4-byte registers.
func offsetOf(register uint32) int {
	if register < unix.NFT_REG32_00 {
		return int(register) * 16
	}
	return int(register-unix.NFT_REG32_00)*4 + 16
}

// put stores value at the given offset and marks all later bytes as unknown. The `known` argument is a mask of the
// known bits in value; nil means that all bits are known.
func (b *registers) put(at int, value, known []byte) {
	if known == nil {
		known = bytes.Repeat([]byte{0xff}, len(value))
	}
	clear(b.value[at:])
	clear(b.known[at:])
	copy(b.value[at:], value)
	copy(b.known[at:], known)
}

func (b *registers) equals(at int, data []byte) match {
	m := always
	for i, d := range data {
		if d&b.known[at+i] != b.value[at+i] {
			return never
		}
		if b.known[at+i] != 0xff {
			m = maybe
		}
	}
	return m
}

// within matches the register against the interval [from, to). If `to` is nil, the interval has no upper bound.
func (b *registers) within(at int, from, to []byte) match {
	least := b.value[at : at+len(from)]
	most := bytes.Clone(least)
	for i := range most {
		most[i] |= ^b.known[at+i]
	}
	switch {
	case bytes.Compare(most, from) < 0 || (to != nil && bytes.Compare(least, to) >= 0):
		return never
	case bytes.Compare(least, from) >= 0 && (to == nil || bytes.Compare(most, to) < 0):
		return always
	}
	return maybe
}

// hits matches the register against the i-th element of a set.
func (b *registers) hits(at int, s set, i int) match {
	switch e := s.elements[i]; {
	case e.intervalEnd:
		return never
	case len(e.key) == 0 || e.ranges:
		return maybe
	case at+len(e.key) > len(b.value): // the set was replaced after its rule had been read
		return maybe
	case !s.intervals:
		return b.equals(at, e.key)
	case i+1 < len(s.elements):
		return b.within(at, e.key, s.elements[i+1].key)
	default:
		return b.within(at, e.key, nil)
	}
}

// load reports whether e is an expression that loads a register. If so, it performs the load on b.
func (p probe) load(b *registers, e expr.Any) bool {
	switch e := e.(type) {
	case *expr.Meta:
		b.put(offsetOf(e.Register), p.meta(e.Key), nil)
	case *expr.Ct:
		var value, known []byte
		if e.Key == expr.CtKeySTATE {
			value = native32(p.state())
		} else if e.Key == expr.CtKeySTATUS {
			value, known = native32(0), native32(1<<5) // no port forward (IPS_DST_NAT)
		}
		b.put(offsetOf(e.Register), value, known)
	case *expr.Payload:
		var value, known []byte
		if end := e.Offset + e.Len; e.Base == expr.PayloadBaseNetworkHeader && end <= ipv6.HeaderLen {
			h := p.header()
			value, known = h.value[e.Offset:end], h.known[e.Offset:end]
		}
		b.put(offsetOf(e.DestRegister), value, known)
	case *expr.Bitwise: // a shift has no mask, so its result is unknown
		at := offsetOf(e.SourceRegister)
		n := min(len(e.Mask), len(e.Xor))
		value, known := make([]byte, n), make([]byte, n)
		for i := range n {
			known[i] = b.known[at+i] | ^e.Mask[i]
			value[i] = (b.value[at+i]&e.Mask[i] ^ e.Xor[i]) & known[i]
		}
		b.put(offsetOf(e.DestRegister), value, known)
	default:
		return false
	}
	return true
}

// meta returns the value of `meta KEY`, or nil if it is unknown.
func (p probe) meta(key expr.MetaKey) []byte {
	in, out := p.tunnel, p.uplink
	if p.reply {
		in, out = out, in
	}
	switch {
	case key == expr.MetaKeyIIFNAME && in.Name != "":
		return interfaceName(in.Name)
	case key == expr.MetaKeyOIFNAME && out.Name != "":
		return interfaceName(out.Name)
	case key == expr.MetaKeyIIF && in.Index != 0:
		return native32(uint32(in.Index))
	case key == expr.MetaKeyOIF && out.Index != 0:
		return native32(uint32(out.Index))
	case key == expr.MetaKeyNFPROTO:
		return []byte{byte(p.family()), 0, 0, 0}
	case key == expr.MetaKeyL4PROTO && p.protocol != 0:
		return []byte{p.protocol, 0, 0, 0}
	}
	return nil
}

// header returns the known bits of the probe's IP header.
func (p probe) header() (h registers) {
	protocol, address := 9, 12 // offsets of the protocol and of the source address
	if p.devices.Addr().Is6() {
		protocol, address = 6, 8
	}
	if p.protocol != 0 {
		h.put(protocol, []byte{p.protocol}, nil)
	}
	devices := netipx.PrefixIPNet(p.devices.Masked())
	if p.reply {
		address += len(devices.IP)
	}
	h.put(address, devices.IP, devices.Mask)
	return h
}

func (p probe) family() nftables.TableFamily {
	if p.devices.Addr().Is4() {
		return nftables.TableFamilyIPv4
	}
	return nftables.TableFamilyIPv6
}

// xtState returns the probe's conntrack state bit in iptables' encoding. It differs from probe.state only for untracked
// packets (xt_conntrack.h XT_CONNTRACK_STATE_UNTRACKED).
func (p probe) xtState() uint32 {
	if p.routed {
		return 1 << 8
	}
	return p.state()
}

// state returns the probe's conntrack state bit.
func (p probe) state() uint32 {
	if p.routed {
		return expr.CtStateBitUNTRACKED
	}
	if p.reply {
		return expr.CtStateBitESTABLISHED
	}
	return expr.CtStateBitNEW
}

// matches evaluates an xt match of iptables-nft.
func (p probe) matches(m *expr.Match) match {
	switch info := m.Info.(type) {
	case *xt.Comment:
		return always
	case *xt.ConntrackMtinfo3:
		const snat = 1 << 6 // an additional state that replies may have
		if xt.ConntrackFlags(info.MatchFlags)&^xt.ConntrackStateAlias != xt.ConntrackState || info.StateMask&snat != 0 {
			return maybe
		}
		return always.invertedIf(uint32(info.StateMask)&p.xtState() == 0).invertedIf(info.InvertFlags != 0)
	}
	return maybe
}

func interfaceName(name string) []byte {
	b := make([]byte, unix.IFNAMSIZ)
	copy(b, name)
	return b
}

func native32(v uint32) []byte { return binary.NativeEndian.AppendUint32(nil, v) }

// outcomes is the set of possible results of a rule or chain for a probe's packets.
type outcomes int

const (
	accepted  outcomes = 1 << iota
	dropped            // the packet is dropped or rejected
	returned           // evaluation returns to the calling chain, or the chain's policy applies
	continued          // evaluation continues with the next rule
)

// trace simulates a probe's path through the chains of one table (like nf_tables_core.c nft_do_chain).
type trace struct {
	probe
	ruleset *ruleset
	table   *nftables.Table
	general bool                // skip rules that match only some packets, and the rules of Opening.Open
	chains  map[string]outcomes // cached results of visited chains
}

// drops reports whether a base chain drops all packets of a probe. The second result is the index of the first rule
// that no packet gets past. It equals the number of rules if packets reach the chain's policy, and is -1 for a chain of
// another IP family. If `general` is true, rules that match only some of the packets are ignored.
func (s *ruleset) drops(c *nftables.Chain, p probe, general bool) (all bool, at int) {
	if f := c.Table.Family; f != nftables.TableFamilyINet && f != p.family() {
		return false, -1
	}
	t := trace{probe: p, ruleset: s, table: c.Table, general: general, chains: map[string]outcomes{}}
	o, at := t.follow(c.Name)
	if c.Policy != nil && *c.Policy == nftables.ChainPolicyDrop {
		return o&accepted == 0, at
	}
	return o == dropped, at
}

// mayDrop reports whether a rule drops any packets of a probe.
func (s *ruleset) mayDrop(r *nftables.Rule, p probe) bool {
	t := trace{probe: p, ruleset: s, table: r.Table, chains: map[string]outcomes{}}
	return t.rule(r)&dropped != 0
}

func (t trace) follow(chain string) (all outcomes, last int) {
	rules := t.ruleset.rules(t.table, chain)
	for i, r := range rules {
		o := t.rule(r)
		all |= o &^ continued
		if o&continued == 0 {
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
		m = min(m, t.condition(&b, e))
		if m == never {
			break
		}
		b = registers{} // an opaque expression may have loaded any register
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
	case *expr.Counter, *expr.Immediate:
		return always
	case *expr.Match:
		return t.matches(e)
	case *expr.Cmp:
		if e.Op == expr.CmpOpEq || e.Op == expr.CmpOpNeq {
			return b.equals(offsetOf(e.Register), e.Data).invertedIf(e.Op == expr.CmpOpNeq)
		}
	case *expr.Lookup:
		s := t.ruleset.set(t.table, e.SetName)
		m := never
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
	s := t.ruleset.set(t.table, e.SetName)
	all := continued
	for i, element := range s.elements {
		m := b.hits(offsetOf(e.SourceRegister), s, i)
		if m == never || element.verdict == nil {
			continue
		}
		o := t.verdict(*element.verdict)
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
