package membership

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/internal/fault"
	"gatemesh/internal/gateway"
	"gatemesh/mesh"
)

const (
	resolveTimeout = 8 * time.Second // long enough for the second name server, which is queried after 5 s
	maxResolved    = 8               // maximum number of addresses used from one answer
)

// MaxJoinAddresses is the maximum number of addresses used from --join.
const MaxJoinAddresses = 32

type lookupFunc = func(ctx context.Context, network, host string) ([]netip.Addr, error)

// resolveMembers returns the members that token names or, if token is nil, the addresses in list. It may return some
// members together with an error.
func (m *Manager) resolveMembers(ctx context.Context, token *JoinToken, list string) (targets []joinTarget, err error) {
	if token == nil {
		addrs, err := m.resolveList(ctx, list)
		return targetsAt(addrs), err
	}
	found := make([][]netip.AddrPort, len(token.Members))
	var g errgroup.Group
	for i, member := range token.Members {
		g.Go(func() (err error) {
			found[i], err = resolve(ctx, member.Addr)
			return err
		})
	}
	err = g.Wait()
	for i, addrs := range found {
		for _, a := range addrs {
			targets = append(targets, joinTarget{addr: a, id: gateway.ID(token.Members[i].Node)})
		}
	}
	if len(targets) > 0 {
		err = nil // a token names more addresses than a newcomer needs
	}
	return targets, err
}

// resolveList resolves a comma-separated list of host[:port] and returns the distinct addresses and the first error.
// For a malformed entry it returns a *fault.Error and no addresses.
func (m *Manager) resolveList(ctx context.Context, list string) (all []netip.AddrPort, first error) {
	for target := range strings.SplitSeq(list, ",") {
		addrs, err := resolveWith(ctx, m.cfg.Resolve, strings.TrimSpace(target), MaxJoinAddresses)
		if _, malformed := errors.AsType[*fault.Error](err); malformed {
			return nil, err
		}
		if first == nil {
			first = err
		}
		for _, a := range addrs {
			if len(all) < MaxJoinAddresses && !slices.Contains(all, a) {
				all = append(all, a)
			}
		}
	}
	return all, first
}

// resolve returns the addresses of host[:port]. The port defaults to the mesh port. A *fault.Error means that target is
// malformed.
func resolve(ctx context.Context, target string) ([]netip.AddrPort, error) {
	return resolveWith(ctx, net.DefaultResolver.LookupNetIP, target, maxResolved)
}

// resolveWith is resolve with a resolver and a limit for the number of addresses.
func resolveWith(ctx context.Context, lookup lookupFunc, target string, limit int) ([]netip.AddrPort, error) {
	host, text, err := net.SplitHostPort(target)
	if err != nil {
		host, text = strings.Trim(target, "[]"), mesh.DefaultListen[1:]
	}
	port, err := strconv.ParseUint(text, 10, 16)
	if err != nil || host == "" {
		return nil, fault.Hintf("use --join HOST or --join HOST:PORT", "%q is not HOST:PORT", target)
	}
	if a, err := netip.ParseAddr(host); err == nil {
		return []netip.AddrPort{netip.AddrPortFrom(a, uint16(port))}, nil
	}
	ctx, cancel := context.WithTimeout(ctx, resolveTimeout)
	defer cancel()
	ips, err := lookup(ctx, "ip", host)
	if err != nil {
		return nil, fmt.Errorf("resolve %s: %w", host, err)
	}
	var out []netip.AddrPort
	for _, ip := range ips {
		// Skip non-unicast addresses. Resolvers answer 0.0.0.0 for a blocked name, and dialing 0.0.0.0 would reach this
		// host.
		ip = ip.Unmap()
		if len(out) < limit && (ip.IsGlobalUnicast() || ip.IsLinkLocalUnicast() || ip.IsLoopback()) {
			out = append(out, netip.AddrPortFrom(ip, uint16(port)))
		}
	}
	if len(out) == 0 {
		return nil, fmt.Errorf("resolve %s: the answer contains no unicast address", host)
	}
	return out, nil
}
