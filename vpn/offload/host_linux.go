package offload

import (
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/netip"
	"os"
	"slices"
	"strconv"
	"time"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/link"
	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"gatemesh/internal/netmon"
	"gatemesh/internal/prefixmap"
)

var (
	errNoTunnel = errors.New("the TUN interface is not open")
	errNoCard   = errors.New("the host has no Ethernet interface with an address")
	errIPsec    = errors.New("the host has IPsec policies, which offloaded packets would bypass")
	errNoCompat = errors.New("a 32-bit program cannot read the IPsec policies of this 64-bit kernel")
)

// cardTypes lists the kinds of Ethernet interface whose flows are offloaded. A "device" is a physical or paravirtual
// card.
var cardTypes = []string{"device", "veth", "vlan", "bond", "bridge", "macvlan"}

type mac = [6]byte

// card is an interface with the gate and the witness.
type card struct {
	name string
	mac  mac
}

// hook is a place for a program.
type hook struct {
	index int
	side  ebpf.AttachType
}

type neighbour struct {
	link int
	addr netip.Addr
}

// host follows the changes of the host, and keeps the programs attached to its interfaces. It belongs to one goroutine.
type host struct {
	programs *programs
	attached map[hook]link.Link

	network, neighbourChanges, rules, ipsec *netmon.Monitor // ipsec is nil if the kernel has no IPsec

	tunnelName *string // the argument of the last survey
	tunnel     uint32
	cards      map[uint32]card
	cardNames  []string
	obstacle   error
	retry      time.Duration // when to repeat a survey that has failed; 0: never

	neighbours map[neighbour]mac // nil: to be read
	unreported string            // see Status
	nextLook   time.Duration     // when to look for unreported rules again
}

func openHost(p *programs) (*host, error) {
	h := &host{programs: p, attached: map[hook]link.Link{}, obstacle: errNoTunnel}
	if err := h.subscribe(); err != nil {
		return nil, errors.Join(err, h.Close())
	}
	return h, nil
}

// subscribe opens the subscriptions to the kernel's changes. After an error, the caller must close h.
func (h *host) subscribe() (err error) {
	if h.network, err = netmon.Subscribe(netmon.Forwarding); err != nil {
		return err
	}
	if h.neighbourChanges, err = netmon.Subscribe(netmon.Neighbours); err != nil {
		return err
	}
	if h.rules, err = netmon.Subscribe(netmon.Nftables); err != nil {
		return err
	}
	if h.ipsec, err = netmon.Subscribe(netmon.IPsec); !errors.Is(err, unix.EPROTONOSUPPORT) {
		return err
	}
	return nil
}

func (h *host) Close() error {
	for _, m := range []*netmon.Monitor{h.network, h.neighbourChanges, h.rules, h.ipsec} {
		m.Close()
	}
	return h.attach(nil)
}

// change says which flows the changes of the host may affect. The zero value affects none.
type change struct {
	all    bool
	survey bool           // the interfaces or the obstacles may have changed too
	routes *prefixmap.Set // destinations of the remote routes that have changed; may be nil
	macs   []mac          // former addresses of neighbours
}

// lookInterval is the time between two looks for rules whose changes are not reported.
const lookInterval = 500 * time.Millisecond

// changes returns what has changed since the last call. tunnel is the name of the TUN interface, with a new pointer for
// a new interface.
func (h *host) changes(tunnel *string, now time.Duration) (c change) {
	c.survey = tunnel != h.tunnelName || (h.ipsec != nil && h.ipsec.Changed()) || (h.retry != 0 && now >= h.retry)
	h.network.Drain(func(e netmon.Event) {
		if !e.Remote.IsValid() {
			c.survey = true
			return
		}
		if c.routes == nil {
			c.routes = new(prefixmap.Set)
		}
		c.routes.Insert(e.Remote)
	})
	c.all = h.rules.Changed() || c.survey
	h.followNeighbours(&c)
	if now >= h.nextLook {
		was := h.unreported
		h.unreported = unreportedRules()
		h.nextLook = now + lookInterval
		c.all = c.all || h.unreported != was
	}
	return c
}

// followNeighbours adds the neighbours that have changed their address, or have failed, to c.
func (h *host) followNeighbours(c *change) {
	h.neighbourChanges.Drain(func(e netmon.Event) {
		if e.Lost || h.neighbours == nil {
			h.neighbours = nil
			return
		}
		n := neighbour{e.Link, e.Neighbour}
		if was, known := h.neighbours[n]; known && was != e.MAC {
			c.macs = append(c.macs, was)
		}
		h.neighbours[n] = e.MAC
		if e.MAC == (mac{}) || !n.addr.IsValid() {
			delete(h.neighbours, n)
		}
	})
	if h.neighbours != nil {
		return
	}
	c.all = true
	all, err := netlink.NeighList(0, netlink.FAMILY_ALL)
	if err != nil {
		return // the next call tries again, and ends all flows again
	}
	h.neighbours = map[neighbour]mac{}
	for _, n := range all {
		if addr, ok := netip.AddrFromSlice(n.IP); ok && len(n.HardwareAddr) == len(mac{}) {
			h.neighbours[neighbour{n.LinkIndex, addr.Unmap()}] = mac(n.HardwareAddr)
		}
	}
}

// survey reads the interfaces and attaches the programs to them. If there is an obstacle, it detaches all programs.
func (h *host) survey(tunnel *string, now time.Duration) {
	h.tunnelName = tunnel
	h.cards = nil
	h.cardNames = nil
	h.retry = 0
	h.obstacle = h.readInterfaces()
	if h.obstacle == nil {
		hooks := map[hook]*ebpf.Program{{int(h.tunnel), ebpf.AttachTCXEgress}: h.programs.witness}
		for index := range h.cards {
			hooks[hook{int(index), ebpf.AttachTCXIngress}] = h.programs.gate
			hooks[hook{int(index), ebpf.AttachTCXEgress}] = h.programs.witness
		}
		h.obstacle = h.attach(hooks)
	}
	if h.obstacle != nil {
		h.cards = nil
		h.retry = now + Lease
		_ = h.attach(nil) // closing a link does not fail
	}
	for _, c := range h.cards {
		h.cardNames = append(h.cardNames, c.name)
	}
	slices.Sort(h.cardNames)
}

// readInterfaces sets h.tunnel and h.cards, or returns the obstacle.
func (h *host) readInterfaces() error {
	links, err := netlink.LinkList()
	if err != nil {
		return fmt.Errorf("read the interfaces: %w", err)
	}
	addresses, err := netlink.AddrList(nil, netlink.FAMILY_ALL)
	if err != nil {
		return fmt.Errorf("read the interfaces: %w", err)
	}
	i := slices.IndexFunc(links, func(l netlink.Link) bool {
		return h.tunnelName != nil && l.Attrs().Name == *h.tunnelName
	})
	if i < 0 {
		return errNoTunnel
	}
	if err := checkQueues(links[i]); err != nil {
		return err
	}
	if err := h.checkIPsec(); err != nil {
		return err
	}
	addressed := map[int]bool{}
	for _, a := range addresses {
		addressed[a.LinkIndex] = addressed[a.LinkIndex] || a.IP.IsGlobalUnicast()
	}
	h.tunnel = uint32(links[i].Attrs().Index)
	h.cards = map[uint32]card{}
	for _, l := range links {
		a := l.Attrs()
		inUse := addressed[a.Index] && a.Flags&net.FlagUp != 0 && a.MasterIndex == 0
		isEthernet := a.EncapType == "ether" && len(a.HardwareAddr) == len(mac{})
		if inUse && isEthernet && slices.Contains(cardTypes, l.Type()) {
			h.cards[uint32(a.Index)] = card{a.Name, mac(a.HardwareAddr)}
		}
	}
	if len(h.cards) == 0 {
		return errNoCard
	}
	return nil
}

// checkQueues returns an error if traffic control is configured on the TUN interface. The kernel's default queues have
// no handle.
func checkQueues(tunnel netlink.Link) error {
	queues, err := netlink.QdiscList(tunnel)
	if err != nil {
		return fmt.Errorf("read the queues of %s: %w", tunnel.Attrs().Name, err)
	}
	for _, q := range queues {
		if q.Attrs().Handle != 0 {
			return fmt.Errorf("%s has the qdisc %s, which offloaded packets would bypass",
				tunnel.Attrs().Name, q.Type())
		}
	}
	return nil
}

// checkIPsec returns an error if there is an IPsec policy. The witness cannot tell a decrypted packet from a forged
// plain one.
func (h *host) checkIPsec() error {
	if h.ipsec == nil {
		return nil
	}
	switch policies, err := netlink.XfrmPolicyList(netlink.FAMILY_ALL); {
	case errors.Is(err, unix.EOPNOTSUPP) && strconv.IntSize == 32: // the kernel lacks CONFIG_XFRM_USER_COMPAT
		return errNoCompat
	case err != nil:
		return fmt.Errorf("read the IPsec policies: %w", err)
	case len(policies) > 0:
		return errIPsec
	}
	return nil
}

// attach attaches the programs to their hooks, and detaches all others.
func (h *host) attach(want map[hook]*ebpf.Program) (err error) {
	for at, l := range h.attached {
		if want[at] == nil || !isAttached(l) {
			err = errors.Join(err, l.Close())
			delete(h.attached, at)
		}
	}
	for at, program := range want {
		if h.attached[at] != nil {
			continue
		}
		l, err := link.AttachTCX(link.TCXOptions{Interface: at.index, Program: program, Attach: at.side})
		if err != nil {
			return fmt.Errorf("attach an eBPF program: %w", err)
		}
		h.attached[at] = l
	}
	return err
}

// isAttached reports whether the interface of a link still exists. Another interface may have taken its index.
func isAttached(l link.Link) bool {
	info, err := l.Info()
	return err == nil && info.TCX() != nil && info.TCX().Ifindex != 0
}

// unreportedRules names the firewall rules of the host whose changes the kernel does not report. It returns "" if there
// are none.
func unreportedRules() string {
	switch {
	case mayHaveTables("ip_tables"), mayHaveTables("ip6_tables"):
		return "iptables-legacy"
	case mayHaveIPSets():
		return "ipset"
	}
	return ""
}

// mayHaveTables reports whether a module of iptables-legacy may have a table in this network namespace.
func mayHaveTables(module string) bool {
	names, err := os.ReadFile("/proc/thread-self/net/" + module + "_names")
	if err == nil || errors.Is(err, fs.ErrNotExist) {
		return len(names) > 0
	}
	// only root may read the names, but each table is a module
	tables, err := os.ReadDir("/sys/module/" + module + "/holders")
	return err != nil || len(tables) > 0
}

func mayHaveIPSets() bool {
	if _, err := os.Stat("/sys/module/ip_set"); errors.Is(err, fs.ErrNotExist) {
		return false // asking would load the module
	}
	const onlyNames = 1 << 1 // IPSET_FLAG_LIST_SETNAME
	request := nl.NewNetlinkRequest(nl.IPSET_CMD_LIST|unix.NFNL_SUBSYS_IPSET<<8, unix.NLM_F_DUMP)
	request.AddData(&nl.Nfgenmsg{NfgenFamily: unix.AF_INET})
	request.AddData(nl.NewRtAttr(nl.IPSET_ATTR_PROTOCOL, nl.Uint8Attr(nl.IPSET_PROTOCOL)))
	request.AddData(&nl.Uint32Attribute{Type: nl.IPSET_ATTR_FLAGS | nl.NLA_F_NET_BYTEORDER, Value: onlyNames})
	sets, err := request.Execute(unix.NETLINK_NETFILTER, 0)
	return err != nil || len(sets) > 0
}
