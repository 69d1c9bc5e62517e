package vip

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"gatemesh/node/api"
)

const (
	lifetimeSeconds = int(Lifetime / time.Second)
	routeWait       = 50 * time.Millisecond // at most, see Renew
)

// openSystem is the OpenFunc for the real host. It removes the address if an earlier process has left it behind.
func openSystem(address netip.Prefix, routed bool) (Link, error) {
	addr := address.Addr()
	card, source, err := findInterface(address, routed)
	if err != nil {
		return Link{}, err
	}
	if len(card.HardwareAddr) != len(MAC{}) {
		return Link{}, api.Hintf("choose an address on the LAN", "virtual address %s: %s is not an Ethernet interface", addr, card.Name)
	}
	h, s := systemHost{card.Name, addr}, &systemSegment{name: card.Name, addr: addr, source: source}
	conn, err := s.open(card)
	if err == nil {
		err = cmp.Or(conn.Close(), h.Remove())
	}
	if errors.Is(err, os.ErrPermission) {
		return Link{}, api.Hintf("run as root, or with CAP_NET_ADMIN and CAP_NET_RAW", "no permission to hold virtual address %s", addr)
	} else if err != nil {
		return Link{}, fmt.Errorf("virtual address %s: %w", addr, err)
	}
	return Link{Interface: card.Name, MAC: MAC(card.HardwareAddr), Host: h, Segment: s}, nil
}

// findInterface returns the interface for an address, and the host's own address there.
func findInterface(address netip.Prefix, routed bool) (card *net.Interface, source netip.Addr, err error) {
	have, err := netlink.AddrList(nil, netlink.FAMILY_ALL)
	if err != nil && !errors.Is(err, netlink.ErrDumpInterrupted) {
		return nil, source, fmt.Errorf("read the host's addresses: %w", err)
	}
	index, prefixes := 0, []string{}
	for _, a := range have {
		switch own, _ := netip.ParsePrefix(a.IPNet.String()); {
		case own.IsSingleIP() && uint(a.ValidLft) <= uint(lifetimeSeconds): // left by an earlier process
		case own.Addr() == address.Addr():
			return nil, source, api.Hintf("choose a free address; the gateways add and remove it themselves",
				"virtual address %s is this host's own address", own.Addr())
		case own.Masked() == address.Masked() && index == 0:
			index, source = a.LinkIndex, own.Addr()
		case Usable(own.Addr()) && own.Addr().Is4() == address.Addr().Is4():
			prefixes = append(prefixes, own.Masked().String())
		}
	}
	if index == 0 && routed {
		// Look up a neighbouring address: the address itself is routed locally while a leftover remains.
		if routes, _ := netlink.RouteGet(address.Addr().Prev().AsSlice()); len(routes) > 0 {
			index = routes[0].LinkIndex
			source, _ = netip.AddrFromSlice(routes[0].Src)
		}
	}
	if index == 0 && len(prefixes) == 0 {
		return nil, source, fmt.Errorf("virtual address %s: %w", address, ErrNoNetwork)
	}
	if index == 0 {
		return nil, source, api.Hintf("choose a free address in a prefix of this host: "+strings.Join(prefixes, ", "),
			"virtual address %s is outside the prefixes of this host's interfaces", address)
	}
	card, err = net.InterfaceByIndex(index)
	return card, source, err
}

// systemHost identifies its interface by name, because a recreated interface gets another index.
type systemHost struct {
	name string
	addr netip.Addr
}

func (h systemHost) Carrier() error {
	link, err := netlink.LinkByName(h.name)
	if err == nil && link.Attrs().RawFlags&unix.IFF_LOWER_UP == 0 {
		return errors.New("the interface is down")
	}
	return err
}

// Renew implements Host. It waits until the host can receive at the address: for IPv6 the kernel adds the local route
// asynchronously, even without duplicate address detection.
func (h systemHost) Renew() error {
	if err := h.change(netlink.AddrReplace); err != nil || h.addr.Is4() {
		return err
	}
	for end := time.Now().Add(routeWait); time.Now().Before(end); time.Sleep(time.Millisecond) {
		if routes, _ := netlink.RouteGet(h.addr.AsSlice()); len(routes) > 0 && routes[0].Type == unix.RTN_LOCAL {
			break
		}
	}
	return nil
}

func (h systemHost) Remove() error {
	if err := h.change(netlink.AddrDel); !errors.Is(err, unix.EADDRNOTAVAIL) {
		return err
	}
	return nil
}

// change adds or deletes the address. The kernel does not choose it as a source: under IPv4 because it has no subnet,
// under IPv6 because it is deprecated (RFC 6724 section 5, rule 3).
func (h systemHost) change(do func(netlink.Link, *netlink.Addr) error) error {
	link, err := netlink.LinkByName(h.name)
	if err != nil {
		return err
	}
	a := &netlink.Addr{IPNet: netlink.NewIPNet(h.addr.AsSlice()), ValidLft: lifetimeSeconds, PreferedLft: 0}
	if h.addr.Is6() {
		a.Flags = unix.IFA_F_NODAD | unix.IFA_F_NOPREFIXROUTE
	}
	return do(link, a)
}

// killWithChildren makes the cancellation of a command kill its whole process group.
func killWithChildren(cmd *exec.Cmd) {
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	cmd.Cancel = func() error { return unix.Kill(-cmd.Process.Pid, unix.SIGKILL) }
}
