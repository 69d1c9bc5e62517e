package membership

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"gatemesh/mesh"
	"gatemesh/node/api"
)

// joinTarget is a member that a newcomer contacts.
type joinTarget struct {
	addr        netip.AddrPort
	fingerprint []byte // of the expected member; nil: any member that proves the key
}

func targetsAt(addrs []netip.AddrPort) (targets []joinTarget) {
	for _, a := range addrs {
		targets = append(targets, joinTarget{addr: a})
	}
	return targets
}

func targetAddrs(targets []joinTarget) (addrs []netip.AddrPort) {
	for _, t := range targets {
		addrs = append(addrs, t.addr)
	}
	return addrs
}

// joinTargets resolves the targets of --join. On error it may still return the targets that were resolved. For a token, it
// returns an error only if none of the token's addresses resolves.
func (m *Manager) joinTargets(ctx context.Context) (targets []joinTarget, err error) {
	if m.cfg.Token == nil {
		addrs, err := m.resolveList(ctx, m.cfg.Join)
		return targetsAt(addrs), err
	}
	for _, member := range m.cfg.Token.Members {
		addrs, e := resolve(ctx, member.Addr)
		err = errors.Join(err, e)
		for _, a := range addrs {
			targets = append(targets, joinTarget{a, member.Node})
		}
	}
	if len(targets) > 0 {
		err = nil
	}
	return targets, err
}

// credential returns the credential that this gateway proves to a member.
func (m *Manager) credential(to joinTarget) mesh.Credential {
	if t := m.cfg.Token; t != nil {
		return t.Credential(to.fingerprint)
	}
	return mesh.Credential{Secret: *m.cfg.Key, Fingerprint: to.fingerprint}
}

// joinError selects the most useful error from the results of several members: a final refusal, else a wrong key or version,
// else any other error. The error is an *api.Error if retrying is useless.
func (m *Manager) joinError(targets []joinTarget, results []error) (last error) {
	var wrong error
	otherMembers := 0
	for i, r := range results {
		var refused *mesh.RefusedError
		switch {
		case errors.As(r, &refused) && refused.Final:
			hint := refused.Hint
			if hint == "" {
				hint = "ask an administrator of the cluster"
			}
			return api.Hintf(hint, "the gateway at %s refuses: %w", targets[i].addr, &reasonOnly{refused})
		case errors.As(r, &refused) && refused.VersionMismatch():
			wrong = api.Hintf("update the older of the two gateways", "the gateway at %s refuses: %w",
				targets[i].addr, &reasonOnly{refused})
		case errors.Is(r, mesh.ErrWrongKey):
			wrong = m.wrongKeyError(targets[i].addr)
		case errors.Is(r, mesh.ErrWrongMember):
			otherMembers++
			last = r
		case last == nil || !errors.Is(r, context.Canceled):
			last = r
		}
	}
	switch {
	case wrong != nil:
		return wrong
	case otherMembers > 0 && otherMembers == len(results):
		var at []string
		for _, a := range slices.Compact(targetAddrs(targets)) {
			at = append(at, a.String())
		}
		return api.Hintf("create another token if that gateway was reinstalled; otherwise somebody may be intercepting the connection",
			"the gateway at %v is not the one that issued the join token", joinNames(at))
	}
	return last
}

func (m *Manager) wrongKeyError(at netip.AddrPort) error {
	if m.cfg.Token != nil {
		return api.Hintf(newTokenHint, "the join token is for another cluster than the one at %s", at)
	}
	return api.Hintf("use the key that `gatemesh key show` prints at a member of that cluster",
		"the cluster at %s has another key", at)
}

// reasonOnly is a refusal whose text omits the prefix "refused: ".
type reasonOnly struct{ *mesh.RefusedError }

func (r *reasonOnly) Error() string { return r.Reason }
func (r *reasonOnly) Unwrap() error { return r.RefusedError }

const (
	resolveTimeout = 8 * time.Second // long enough for the second name server, which is queried after 5 s
	maxResolved    = 8               // maximum number of addresses used from one answer
)

// MaxJoinAddresses is the maximum number of addresses used from --join.
const MaxJoinAddresses = 32

type lookupFunc = func(ctx context.Context, network, host string) ([]netip.Addr, error)

// resolveList resolves a comma-separated list of host[:port] and returns the distinct addresses and the first error. For a
// malformed entry it returns an *api.Error and no addresses.
func (m *Manager) resolveList(ctx context.Context, list string) (all []netip.AddrPort, first error) {
	for target := range strings.SplitSeq(list, ",") {
		addrs, err := resolveWith(ctx, m.cfg.Resolve, strings.TrimSpace(target), MaxJoinAddresses)
		if _, malformed := errors.AsType[*api.Error](err); malformed {
			return nil, err
		}
		first = cmp.Or(first, err)
		for _, a := range addrs {
			if len(all) < MaxJoinAddresses && !slices.Contains(all, a) {
				all = append(all, a)
			}
		}
	}
	return all, first
}

// resolve returns the addresses of host[:port]. The port defaults to the mesh port. An *api.Error means that target is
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
		return nil, api.Hintf("use --join HOST or --join HOST:PORT", "%q is not HOST:PORT", target)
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
		// Resolvers that block a name answer 0.0.0.0, and a dial to that reaches this host.
		if ip = ip.Unmap(); len(out) < limit && (ip.IsGlobalUnicast() || ip.IsLinkLocalUnicast() || ip.IsLoopback()) {
			out = append(out, netip.AddrPortFrom(ip, uint16(port)))
		}
	}
	if len(out) == 0 {
		return nil, fmt.Errorf("resolve %s: the answer contains no unicast address", host)
	}
	return out, nil
}

// SplitPort splits host:port. A port alone needs no colon.
func SplitPort(s string) (host string, port uint16, err error) {
	if !strings.Contains(s, ":") {
		s = ":" + s
	}
	host, text, err := net.SplitHostPort(s)
	if err != nil {
		return "", 0, err
	}
	n, err := strconv.ParseUint(text, 10, 16)
	if err != nil {
		return "", 0, fmt.Errorf("%q is not a port", text)
	}
	return host, uint16(n), nil
}
