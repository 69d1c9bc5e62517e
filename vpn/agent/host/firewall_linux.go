package host

import (
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"

	"github.com/google/nftables"
	"github.com/google/nftables/binaryutil"
	"github.com/google/nftables/expr"
	"github.com/google/nftables/userdata"
	"github.com/mdlayher/netlink"
	"golang.org/x/sys/unix"
)

var (
	nftTable = &nftables.Table{Family: nftables.TableFamilyINet, Name: "gmconnect"}

	preroutingChain = baseChain("prerouting", nftables.ChainHookPrerouting, nftables.ChainPriorityMangle)
	outputChain     = baseChain("output", nftables.ChainHookOutput, nftables.ChainPriorityMangle)
	forwardChain    = baseChain("forward", nftables.ChainHookForward, nftables.ChainPriorityFilter)

	// savedChain has no hook and only stores data: the comments of its rules hold the original sysctl values. The chain is in the
	// same table as the rules that restrict forwarding, so the saved values exist for as long as those rules do. A copy of the
	// values is kept in runDir in case the ruleset is flushed.
	savedChain = &nftables.Chain{Table: nftTable, Name: "saved"}
)

func baseChain(name string, hook *nftables.ChainHook, priority *nftables.ChainPriority) *nftables.Chain {
	return &nftables.Chain{Table: nftTable, Name: name, Type: nftables.ChainTypeFilter, Hooknum: hook, Priority: priority}
}

// firewallPlan holds the inputs from which the nftables table is built.
type firewallPlan struct {
	tunnel    string
	addresses []netip.Prefix
	branch    []branchLink
	bridges   []string
	saved     sysctls // original values of the settings that the client changes
}

// firewall manages the nftables table and the sysctls, which depend on each other.
type firewall struct {
	plan    firewallPlan // the currently installed plan
	copyErr error        // error from the last attempt to copy plan.saved to runDir
}

// apply updates the table and the sysctls. It installs rules before enabling forwarding, and disables forwarding before removing
// rules.
func (f *firewall) apply(tunnel string, s Settings, branch []branchLink, n network) error {
	plan := firewallPlan{tunnel: tunnel, addresses: s.Addresses, branch: branch, saved: sysctls{}}
	if len(plan.branch) > 0 {
		plan.bridges = n.bridges
	}
	own := ownSysctls(readSysctls(), f.plan.saved)
	want, obsolete := planSysctls(own, tunnel, plan.branch), sysctls{}
	for key, value := range own {
		if _, wanted := want[key]; wanted {
			plan.saved[key] = value
		} else if _, changed := f.plan.saved[key]; changed {
			obsolete[key] = value
		}
	}
	if err := writeSysctls(obsolete); err != nil {
		return err
	}
	if !reflect.DeepEqual(plan, f.plan) || !plan.installed() {
		if err := replaceTable(plan.rules()); err != nil {
			return err
		}
	}
	f.plan, f.copyErr = plan, writeSavedCopy(plan.saved)
	return writeSysctls(want)
}

// remove restores the sysctls and deletes the table, whether this process or a crashed client created it.
func (f *firewall) remove() error {
	saved := f.plan.saved
	exists := tableExists()
	if saved == nil {
		saved = readSavedCopy()
		if exists {
			inTable, err := readSaved()
			if err != nil {
				return err
			}
			maps.Copy(saved, inTable)
		}
	}
	own := ownSysctls(readSysctls(), saved)
	maps.DeleteFunc(own, func(key, _ string) bool { return saved[key] == "" })
	if err := writeSysctls(own); err != nil {
		return err // while forwarding is on, the rules must stay
	}
	err := writeSavedCopy(nil)
	if exists {
		err = errors.Join(err, replaceTable(nil))
	}
	return err
}

func tableExists() bool {
	tables, _ := new(nftables.Conn).ListTablesOfFamily(nftTable.Family) // the kernel may lack nftables
	return slices.ContainsFunc(tables, func(t *nftables.Table) bool { return t.Name == nftTable.Name })
}

// installed reports whether each chain in the kernel has the plan's rules. Rules are compared by their comments. The check is
// needed because reloading the host's firewall often deletes all tables.
func (p firewallPlan) installed() bool {
	want := map[*nftables.Chain][]*nftables.Rule{}
	for _, r := range p.rules() {
		want[r.Chain] = append(want[r.Chain], r)
	}
	for chain, rules := range want {
		have, err := new(nftables.Conn).GetRules(nftTable, chain)
		if err != nil || !slices.EqualFunc(have, rules, func(a, b *nftables.Rule) bool { return slices.Equal(a.UserData, b.UserData) }) {
			return false
		}
	}
	return true
}

// replaceTable replaces the table in one transaction. Without rules it deletes the table.
func replaceTable(rules []*nftables.Rule) error {
	conn, err := nftables.New(nftables.WithSockOptions(func(c *netlink.Conn) error {
		// The transaction is sent as one message, and the kernel acknowledges each rule separately.
		return errors.Join(c.SetWriteBuffer(8<<20), c.SetReadBuffer(8<<20))
	}))
	if err != nil {
		return fmt.Errorf("open nftables: %w", err)
	}
	conn.DelTable(conn.AddTable(nftTable)) // deleting a table that does not exist would fail
	var chains []*nftables.Chain
	for _, r := range rules {
		if len(chains) == 0 {
			conn.AddTable(nftTable)
		}
		if !slices.Contains(chains, r.Chain) {
			chains = append(chains, conn.AddChain(r.Chain))
		}
		conn.AddRule(r)
	}
	if err := conn.Flush(); err != nil {
		return fmt.Errorf("write nftables table %s: %w", nftTable.Name, err)
	}
	return nil
}

// bootID returns a tag that identifies the current boot. Saved sysctl values carry this tag, so that values from an earlier boot can
// be recognized. Such values can reappear if the host saves its nftables ruleset and loads it again after a reboot.
func bootID() string {
	id, _ := os.ReadFile("/proc/sys/kernel/random/boot_id") // on error, all boots get the same tag
	return fmt.Sprintf("boot:%.8s", id)
}

func readSaved() (sysctls, error) {
	conn, saved := new(nftables.Conn), sysctls{}
	rules, err := conn.GetRules(nftTable, savedChain)
	if err != nil && !errors.Is(err, unix.ENOENT) {
		return nil, fmt.Errorf("read nftables table %s: %w", nftTable.Name, err)
	}
	for _, r := range rules {
		comment, _ := userdata.GetString(r.UserData, userdata.TypeComment)
		if fields := strings.Fields(comment); len(fields) == 3 && fields[0] == bootID() {
			saved[fields[1]] = fields[2]
		}
	}
	return saved, nil
}

type ruleList []*nftables.Rule

func (l *ruleList) add(chain *nftables.Chain, comment string, parts ...[]expr.Any) {
	*l = append(*l, &nftables.Rule{
		Table: nftTable, Chain: chain, Exprs: slices.Concat(parts...),
		UserData: userdata.AppendString(nil, userdata.TypeComment, comment),
	})
}

func (p firewallPlan) rules() (l ruleList) {
	// Copy the mark of WireGuard's own packets to their replies. For an unmarked reply, the reverse path filter would find the route
	// through the tunnel, and would drop the reply because it arrived on another interface.
	mark := binaryutil.NativeEndian.PutUint32(socketMark)
	l.add(outputChain, "remember the mark", meta(expr.MetaKeyMARK, expr.CmpOpEq, mark),
		[]expr.Any{&expr.Ct{Key: expr.CtKeyMARK, Register: 1, SourceRegister: true}})
	l.add(preroutingChain, "mark replies", []expr.Any{
		&expr.Ct{Key: expr.CtKeyMARK, Register: 1},
		&expr.Cmp{Op: expr.CmpOpEq, Register: 1, Data: mark},
		&expr.Meta{Key: expr.MetaKeyMARK, Register: 1, SourceRegister: true},
	})
	for _, a := range p.addresses {
		l.add(preroutingChain, "tunnel address from outside", notFromLink(p.tunnel), notFromLink("lo"), toPrefix(a), drop)
	}
	p.addForwardRules(&l)
	for _, key := range slices.Sorted(maps.Keys(p.saved)) {
		l.add(savedChain, bootID()+" "+key+" "+p.saved[key], []expr.Any{&expr.Counter{}})
	}
	return l
}

// addForwardRules permits forwarding between the tunnel and the branch's networks. The rules drop all other packets forwarded
// from or to the tunnel. They also drop packets that the host forwards only because the client changed its sysctls.
//
// There is deliberately no rule that accepts established connections. If the branch's link went down, such a rule would let
// their packets leave by the default route.
func (p firewallPlan) addForwardRules(l *ruleList) {
	l.add(forwardChain, "clamp MSS", fromLink(p.tunnel), clampMSS)
	l.add(forwardChain, "clamp MSS", toLink(p.tunnel), clampMSS)
	for _, b := range p.branch {
		l.add(forwardChain, "to the branch", fromLink(p.tunnel), toLink(b.link), toPrefix(b.network), accept)
		l.add(forwardChain, "from the branch", fromLink(b.link), toLink(p.tunnel), fromPrefix(b.network), accept)
	}
	l.add(forwardChain, "not to the branch", fromLink(p.tunnel), drop)
	l.add(forwardChain, "not from the branch", toLink(p.tunnel), drop)
	for _, name := range p.bridges { // with br_netfilter, bridged frames pass the forward hook too
		l.add(forwardChain, "bridged", fromLink(name), toLink(name), accept)
	}
	for _, key := range slices.Sorted(maps.Keys(p.saved)) {
		switch family, link, name := sysctlKey(key); {
		case family == "ipv4" && name == "forwarding":
			l.add(forwardChain, "not a router", ofFamily(unix.NFPROTO_IPV4), fromLink(link), drop)
		case name == "force_forwarding":
			l.add(forwardChain, "forwarded before", ofFamily(unix.NFPROTO_IPV6), fromLink(link), accept)
		}
	}
	if p.saved[ipv6Forwarding] != "" {
		l.add(forwardChain, "not a router", ofFamily(unix.NFPROTO_IPV6), drop)
	}
}

var (
	accept = []expr.Any{&expr.Verdict{Kind: expr.VerdictAccept}}
	drop   = []expr.Any{&expr.Counter{}, &expr.Verdict{Kind: expr.VerdictDrop}}

	// clampMSS is "tcp flags & (syn | rst) == syn tcp option maxseg size set rt mtu". It never raises the size.
	clampMSS = append(meta(expr.MetaKeyL4PROTO, expr.CmpOpEq, []byte{unix.IPPROTO_TCP}),
		&expr.Payload{DestRegister: 1, Base: expr.PayloadBaseTransportHeader, Offset: 13, Len: 1},
		&expr.Bitwise{SourceRegister: 1, DestRegister: 1, Len: 1, Mask: []byte{0x06}, Xor: []byte{0}},
		&expr.Cmp{Op: expr.CmpOpEq, Register: 1, Data: []byte{0x02}},
		&expr.Rt{Register: 1, Key: expr.RtTCPMSS},
		&expr.Byteorder{SourceRegister: 1, DestRegister: 1, Op: expr.ByteorderHton, Len: 2, Size: 2},
		&expr.Exthdr{SourceRegister: 1, Op: expr.ExthdrOpTcpopt, Type: 2, Offset: 2, Len: 2},
	)
)

func meta(key expr.MetaKey, op expr.CmpOp, value []byte) []expr.Any {
	return []expr.Any{&expr.Meta{Key: key, Register: 1}, &expr.Cmp{Op: op, Register: 1, Data: value}}
}

func linkName(name string) []byte {
	padded := make([]byte, unix.IFNAMSIZ)
	copy(padded, name)
	return padded
}

func fromLink(name string) []expr.Any { return meta(expr.MetaKeyIIFNAME, expr.CmpOpEq, linkName(name)) }

func notFromLink(name string) []expr.Any {
	return meta(expr.MetaKeyIIFNAME, expr.CmpOpNeq, linkName(name))
}

func toLink(name string) []expr.Any { return meta(expr.MetaKeyOIFNAME, expr.CmpOpEq, linkName(name)) }

func ofFamily(family byte) []expr.Any { return meta(expr.MetaKeyNFPROTO, expr.CmpOpEq, []byte{family}) }

func fromPrefix(p netip.Prefix) []expr.Any { return inPrefix(p, 12, 8) }
func toPrefix(p netip.Prefix) []expr.Any   { return inPrefix(p, 16, 24) }

// inPrefix matches the address at an offset of the IPv4 or IPv6 header.
func inPrefix(p netip.Prefix, offset4, offset6 uint32) []expr.Any {
	family, offset, size := byte(unix.NFPROTO_IPV6), offset6, uint32(net.IPv6len)
	if p.Addr().Is4() {
		family, offset, size = unix.NFPROTO_IPV4, offset4, net.IPv4len
	}
	return append(ofFamily(family),
		&expr.Payload{DestRegister: 1, Base: expr.PayloadBaseNetworkHeader, Offset: offset, Len: size},
		&expr.Bitwise{SourceRegister: 1, DestRegister: 1, Len: size, Mask: net.CIDRMask(p.Bits(), p.Addr().BitLen()), Xor: make([]byte, size)},
		&expr.Cmp{Op: expr.CmpOpEq, Register: 1, Data: p.Addr().AsSlice()},
	)
}

const (
	sysctlDir      = "/proc/sys/net/"
	ipv4Forwarding = "ipv4/conf/all/forwarding"
	ipv6Forwarding = "ipv6/conf/all/forwarding"
	srcValidMark   = "ipv4/conf/all/src_valid_mark"
)

// sysctls maps the path of a kernel setting, relative to sysctlDir, to its value.
type sysctls map[string]string

// sysctlKey splits "ipv4/conf/eth0/forwarding".
func sysctlKey(key string) (family, link, name string) {
	parts := strings.Split(key, "/")
	if len(parts) != 4 || parts[1] != "conf" || filepath.Clean(key) != key {
		return "", "", ""
	}
	return parts[0], parts[2], parts[3]
}

// planSysctls returns the settings that the tunnel needs, given the host's own values.
//
// IPv4 forwarding depends on the incoming interface, so it is enabled only for the tunnel and the branch's links. IPv6
// forwarding has one global setting. Enabling it overwrites each interface's setting, and makes the kernel ignore router
// advertisements unless accept_ra is 2.
func planSysctls(own sysctls, tunnel string, branch []branchLink) sysctls {
	want := sysctls{}
	switchOn := func(key string) {
		if own[key] == "0" {
			want[key] = "1"
		}
	}
	for _, b := range branch {
		if b.network.Addr().Is6() {
			switchOn(ipv6Forwarding)
		} else {
			switchOn("ipv4/conf/" + b.link + "/forwarding")
			switchOn("ipv4/conf/" + tunnel + "/forwarding")
		}
	}
	if strictReversePath(own) {
		switchOn(srcValidMark) // rp_filter must see the mark on replies to the tunnel's sockets
	}
	for key, value := range own {
		family, link, name := sysctlKey(key)
		switch {
		case family != "ipv6" || want[ipv6Forwarding] == "" || link == "all" || value != "1":
		case name == "accept_ra" && link != "default" && own["ipv6/conf/"+link+"/forwarding"] == "0":
			want[key] = "2"
		case name == "forwarding" || name == "force_forwarding":
			want[key] = value // unchanged, but must be saved for restoring
		}
	}
	return want
}

// strictReversePath reports whether any interface uses strict reverse path filtering (RFC 3704, section 2.2).
func strictReversePath(values sysctls) bool {
	for key, value := range values {
		if _, _, name := sysctlKey(key); name == "rp_filter" && value == "1" {
			return values["ipv4/conf/all/rp_filter"] != "2"
		}
	}
	return false
}

// ownSysctls returns the sysctl values that the host would have without the client. The saved argument holds the original values
// of the settings that the client changed.
func ownSysctls(current, saved sysctls) sysctls {
	own := maps.Clone(current)
	for key := range current {
		family, _, name := sysctlKey(key)
		old, changed := saved[key]
		switch {
		case family == "ipv4" && name == "forwarding" && current[ipv4Forwarding] == "1":
			// Keep the current value: somebody else has made the host a router, perhaps after the client's change.
		case changed:
			own[key] = old
		case family == "ipv6" && name == "forwarding" && saved[ipv6Forwarding] != "":
			own[key] = saved[ipv6Forwarding]
		}
	}
	return own
}

// readSysctls reads the settings that planSysctls looks at. Interfaces may vanish meanwhile.
func readSysctls() sysctls {
	all := sysctls{}
	for family, names := range map[string][]string{
		"ipv4": {"forwarding", "rp_filter", "src_valid_mark"},
		"ipv6": {"forwarding", "force_forwarding", "accept_ra"},
	} {
		links, _ := os.ReadDir(sysctlDir + family + "/conf") // the kernel may lack IPv6
		for _, link := range links {
			for _, name := range names {
				key := family + "/conf/" + link.Name() + "/" + name
				if value, err := readSysctl(key); err == nil {
					all[key] = value
				}
			}
		}
	}
	return all
}

func readSysctl(key string) (string, error) {
	b, err := os.ReadFile(sysctlDir + key)
	return strings.TrimSpace(string(b)), err
}

// writeSysctls writes the values that differ from the kernel's, skipping interfaces that no longer exist. The order matters for IPv6
// forwarding. If forwarding is to be enabled, it is written last, so that accept_ra is already set and the default routes survive.
// If forwarding is to be disabled, it is written first, because that write overwrites other settings.
func writeSysctls(values sysctls) error {
	keys := slices.Sorted(maps.Keys(values))
	if i := slices.Index(keys, ipv6Forwarding); i >= 0 {
		keys = slices.Delete(keys, i, i+1)
		if values[ipv6Forwarding] == "0" {
			keys = slices.Insert(keys, 0, ipv6Forwarding)
		} else {
			keys = append(keys, ipv6Forwarding)
		}
	}
	var errs []error
	for _, key := range keys {
		value, err := readSysctl(key)
		if err == nil && value != values[key] {
			err = os.WriteFile(sysctlDir+key, []byte(values[key]), 0o600)
		}
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			errs = append(errs, fmt.Errorf("change a kernel setting: %w", err))
		}
	}
	return errors.Join(errs...)
}
