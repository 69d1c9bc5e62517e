package cluster

import (
	"cmp"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"gatemesh/cluster/crdt"
	"gatemesh/internal/gateway"
)

// Gateway is a gateway's record: what it reports about itself, and what an administrator may change from any gateway. Each field
// is replicated separately.
type Gateway struct {
	Node     gateway.ID
	Name     string
	Public   string           // host:port that devices connect to; "" if unknown
	Mesh     []netip.AddrPort // addresses at which other gateways may reach it
	Capacity int              // maximum number of sessions that it wants to serve
	OS       string
	Arch     string
	Hostname string
	Version  string
	Started  time.Time // to the millisecond; zero: never
	Standby  bool      // the gateway serves devices only while no active gateway has room
	Applied  string    // last applied settings, in an encoding that only the gateway itself reads
	Format   int       // newest data format that the gateway understands; 0 (not reported) means 1

	WireGuard Key // public gateway key, used for its backup peer in configuration files; zero: none

	Admin     string         // URL of the gateway's web page; empty if it has none
	AdminURL  string         // URL of the web page at a reverse proxy or at a container's host; empty if Admin is the only URL
	Dataplane string         // data plane in use; "": not reported
	Virtual   []netip.Addr   // virtual addresses that it shares with other gateways
	Further   []netip.Addr   // host addresses other than Mesh; the rules protect the gateway's ports at these too
	Links     []netip.Prefix // the on-link prefixes of its host; in rules, they are not part of the internet
	DNS       string         // [address]:port of the name server for the cluster's public name; empty if none

	HealthPort uint16         // TCP port of the unauthenticated health check; 0: none
	Probe      netip.AddrPort // uplink probe target, or zero for none; port 0 means ICMP echo, any other port TCP

	Site string // location, such as berlin; "": none

	// NoNAT lists the source prefixes that the host never masquerades, whatever the destination.
	NoNAT []netip.Prefix

	// TCP is the address at which devices reach the gateway's device port. It is HOST:PORT, or :PORT to use the host in the
	// Public field, or TCPOff. If it is empty, the address in the Public field is used.
	TCP string

	Ephemeral bool // the gateway's data directory is not persistent

	Left bool // the gateway has left the cluster or was removed, and its name is free; not stored, and set only in lists
}

// TCPOff is the value of Gateway.TCP for a gateway without a device port.
const TCPOff = "off"

// TCPEndpoint returns the HOST:PORT at which devices reach the gateway's device port, or "" if there is none.
func (g Gateway) TCPEndpoint() string {
	switch host, _, err := net.SplitHostPort(g.Public); {
	case g.TCP == TCPOff:
		return ""
	case g.TCP == "":
		return g.Public
	case g.TCP[0] != ':':
		return g.TCP
	case err == nil:
		return net.JoinHostPort(host, g.TCP[1:])
	}
	return ""
}

// HasAddress reports whether the gateway's host has an address.
func (g Gateway) HasAddress(a netip.Addr) bool {
	return slices.Contains(g.Further, a) || slices.ContainsFunc(g.Mesh, func(m netip.AddrPort) bool { return m.Addr() == a })
}

// CanRoute reports whether the gateway's data plane is the kernel's, which can forward packets without translating them.
func (g Gateway) CanRoute() bool { return g.Dataplane != "userspace" }

// AnnouncedAddress returns the address that the gateway's host announces if SettingLoadBalancer is BalancerAnnounced. The error says
// why there is none.
func (g Gateway) AnnouncedAddress() (netip.Addr, error) {
	public, _ := netip.ParseAddrPort(g.Public)
	switch a := public.Addr(); {
	case !g.CanRoute():
		return netip.Addr{}, errors.New("the gateway runs in userspace")
	case !a.IsGlobalUnicast() || a.Is4In6() || a.Zone() != "":
		return netip.Addr{}, errors.New("it is not a routable IP address")
	case g.HasAddress(a) || slices.Contains(g.Virtual, a):
		return netip.Addr{}, errors.New("the host has that address already")
	default:
		return a, nil
	}
}

// HasGatewayKey reports whether the gateway accepts handshakes for a key of its own.
func (g Gateway) HasGatewayKey() bool { return g.WireGuard != Key{} }

const kindGateway = "gateway" // the ID is the gateway's

// auditGateway keeps the record from reading like an admission or a removal, which have records of their own.
func auditGateway(rec *AuditRecord, _ []byte, _, _ *entity) {
	if rec.Level = AuditAll; rec.Action != "change" {
		rec.Object = "settings of " + rec.Object
	}
}

var gatewayTable = declareTable(
	kind{
		name: kindGateway, Kind: crdt.Kind{IDSize: len(gateway.ID{}), NeedsEpoch: isFinalDeletion}, automatic: true,
		fields: []field{{name: fieldReserved, flags: public}, {name: existence, flags: unreviewed}},
		audit:  auditGateway,
	},
	columnOf(fieldName, public|conflicts, asText, func(g *Gateway) *string { return &g.Name }),
	columnOf("public", public|conflicts, asText, func(g *Gateway) *string { return &g.Public }),
	columnOf("mesh", public, asList(netip.ParseAddrPort), func(g *Gateway) *[]netip.AddrPort { return &g.Mesh }),
	columnOf("capacity", public|conflicts, asInt, func(g *Gateway) *int { return &g.Capacity }),
	columnOf("os", public, asText, func(g *Gateway) *string { return &g.OS }),
	columnOf("arch", public, asText, func(g *Gateway) *string { return &g.Arch }),
	columnOf("hostname", public, asText, func(g *Gateway) *string { return &g.Hostname }),
	columnOf("version", public, asText, func(g *Gateway) *string { return &g.Version }),
	columnOf("started", public, asTime, func(g *Gateway) *time.Time { return &g.Started }),
	columnOf("role", public, codec[bool]{roleText, func(s string) bool { return s == roleStandby }}, func(g *Gateway) *bool { return &g.Standby }),
	columnOf("told", unaudited, asText, func(g *Gateway) *string { return &g.Applied }),
	columnOf("format", public, asInt, func(g *Gateway) *int { return &g.Format }),
	columnOf("wireguard", public, codec[Key]{KeyText, keyOfText}, func(g *Gateway) *Key { return &g.WireGuard }),
	columnOf("admin", public, asText, func(g *Gateway) *string { return &g.Admin }),
	columnOf("admin-url", public, asText, func(g *Gateway) *string { return &g.AdminURL }),
	columnOf("dataplane", public, asText, func(g *Gateway) *string { return &g.Dataplane }),
	columnOf("virtual", public, asList(netip.ParseAddr), func(g *Gateway) *[]netip.Addr { return &g.Virtual }),
	columnOf("dns", public, asText, func(g *Gateway) *string { return &g.DNS }),
	columnOf("further", public, asList(netip.ParseAddr), func(g *Gateway) *[]netip.Addr { return &g.Further }),
	columnOf("links", public, asList(netip.ParsePrefix), func(g *Gateway) *[]netip.Prefix { return &g.Links }),
	columnOf("site", public|conflicts, asText, func(g *Gateway) *string { return &g.Site }),
	columnOf("health", public, codec[uint16]{portText, portOfText}, func(g *Gateway) *uint16 { return &g.HealthPort }),
	columnOf("probe", public|conflicts, codec[netip.AddrPort]{ProbeText, ParseProbe}, func(g *Gateway) *netip.AddrPort { return &g.Probe }),
	columnOf("tcp", public, asText, func(g *Gateway) *string { return &g.TCP }),
	columnOf("ephemeral", public, asFlag, func(g *Gateway) *bool { return &g.Ephemeral }),
	columnOf("no-nat", public|conflicts, asList(netip.ParsePrefix), func(g *Gateway) *[]netip.Prefix { return &g.NoNAT }),
)

const roleActive, roleStandby = "active", "standby"

// ProbeText formats a probe target as ADDRESS, or ADDRESS:PORT for TCP. It returns "" for the zero value.
func ProbeText(to netip.AddrPort) string {
	switch {
	case to.Port() != 0:
		return to.String()
	case to.IsValid():
		return to.Addr().String()
	}
	return ""
}

// ParseProbe is the inverse of ProbeText. It returns zero for malformed text.
func ParseProbe(s string) netip.AddrPort {
	if a, err := netip.ParseAddr(s); err == nil {
		return netip.AddrPortFrom(a, 0)
	}
	if to, _ := netip.ParseAddrPort(s); to.Port() != 0 {
		return to
	}
	return netip.AddrPort{}
}

func portText(port uint16) string {
	if port == 0 {
		return ""
	}
	return strconv.Itoa(int(port))
}

// portOfText returns 0 for malformed text.
func portOfText(s string) uint16 {
	port, err := strconv.ParseUint(s, 10, 16)
	if err != nil {
		return 0
	}
	return uint16(port)
}

func flagText(set bool) string {
	if set {
		return "yes"
	}
	return ""
}

func roleText(standby bool) string {
	if standby {
		return roleStandby
	}
	return roleActive
}

// KeyText is like KeyString, but returns "" for the zero key.
func KeyText(k Key) string {
	if k == (Key{}) {
		return ""
	}
	return KeyString(k)
}

// keyOfText parses a base64 key, and returns zero for malformed text. Unlike ParseKey, it does not reject low-order points.
func keyOfText(s string) Key {
	if b, err := base64.StdEncoding.DecodeString(s); err == nil && len(b) == len(Key{}) {
		return Key(b)
	}
	return Key{}
}

func joinAddrs[A fmt.Stringer](as []A) string {
	text := make([]string, len(as))
	for i, a := range as {
		text[i] = a.String()
	}
	return strings.Join(text, " ")
}

// splitAddrs skips malformed addresses: they may come from a newer version.
func splitAddrs[A any](s string, parse func(string) (A, error)) (as []A) {
	for f := range strings.FieldsSeq(s) {
		if a, err := parse(f); err == nil {
			as = append(as, a)
		}
	}
	return as
}

func formatTime(t time.Time) string {
	if t.IsZero() {
		return ""
	}
	return strconv.FormatInt(t.UnixMilli(), 10)
}

func parseTime(s string) time.Time {
	ms, err := strconv.ParseInt(s, 10, 64)
	if err != nil {
		return time.Time{}
	}
	return time.UnixMilli(ms).UTC()
}

func gatewayRef(n gateway.ID) ref { return crdt.RefOf(kindGateway, n[:]) }

// EditGateway applies edit to a gateway's record in one transaction. edit may be called several times, and must have no side
// effects. Preferences do not follow a change of the name; see [Store.ChangeGateway].
func (s *Store) EditGateway(ctx context.Context, n gateway.ID, edit func(*Gateway)) error {
	if n.IsZero() {
		return fmt.Errorf("gateway without a node: %w", ErrNotFound)
	}
	return s.update(ctx, func(t *tx) error { return t.editGateway(n, edit) })
}

func (t *tx) editGateway(n gateway.ID, edit func(*Gateway)) error {
	e, err := t.Entity(gatewayRef(n))
	if err != nil {
		return err
	}
	g := gatewayOf(n, e)
	edit(&g)
	for _, c := range gatewayTable.columns {
		if err := checkLength("gateway's "+c.name, len(c.get(&g)), 4<<10); err != nil {
			return err
		}
	}
	return gatewayTable.put(t, n[:], g)
}

// Gateway returns a gateway, or an error that wraps ErrNotFound.
func (s *Store) Gateway(n gateway.ID) (Gateway, error) {
	e := s.config.Load().entity(gatewayRef(n))
	if !hasFields(e) {
		return Gateway{}, fmt.Errorf("gateway %s: %w", n, ErrNotFound)
	}
	return gatewayOf(n, e), nil
}

// Gateways returns all gateways that were neither evicted nor removed, sorted by name and then by ID. The caller owns the result.
func (s *Store) Gateways() []Gateway { return cloneGateways(s.config.Load().gateways()) }

func cloneGateways(all []Gateway) []Gateway {
	all = slices.Clone(all)
	for i := range all {
		g := &all[i]
		g.Mesh, g.Virtual, g.Further = slices.Clone(g.Mesh), slices.Clone(g.Virtual), slices.Clone(g.Further)
		g.Links, g.NoNAT = slices.Clone(g.Links), slices.Clone(g.NoNAT)
	}
	return all
}

func (c *configSnapshot) decodeGateways() (all []Gateway) {
	for r, e := range c.entities {
		if r.Kind() != kindGateway || !gatewayTable.Fits(r) || !hasFields(e) {
			continue
		}
		n := gateway.ID(r.ID())
		if _, removed := c.removed[n]; removed || c.evicted[n] != nil || c.isForgotten(n) {
			continue
		}
		g := gatewayOf(n, e)
		g.Left = must(c.departed(c, n))
		all = append(all, g)
	}
	slices.SortFunc(all, compareGateways)
	return all
}

func compareGateways(a, b Gateway) int {
	return cmp.Or(strings.Compare(a.Name, b.Name), a.Node.Compare(b.Node))
}

// WithoutLeft deletes the gateways that have left from all, and returns the shortened slice.
func WithoutLeft(all []Gateway) []Gateway {
	return slices.DeleteFunc(all, func(g Gateway) bool { return g.Left })
}

// CurrentGateways returns the gateways from which an answer can be expected: the members and the suspended gateways, sorted by name
// and then by ID. A gateway that never wrote its record gets the name from its admission. The caller owns the result.
func (s *Store) CurrentGateways() (all []Gateway) {
	c := s.config.Load()
	for n, a := range c.admissions() {
		all = append(all, c.admittedGateway(n, a.Admission))
	}
	slices.SortFunc(all, compareGateways)
	return all
}

func (c *configSnapshot) admittedGateway(n gateway.ID, a Admission) Gateway {
	g := gatewayOf(n, c.entity(gatewayRef(n)))
	if g.Started.IsZero() { // it has not written its record
		g.Ephemeral = a.Ephemeral
	}
	g.Name, g.Left = cmp.Or(g.Name, a.Name), must(c.departed(c, n))
	return g
}

// AdmittedGateways is like CurrentGateways, but adds the gateways that have left or were removed and are not forgotten yet, and sorts
// by ID. It is for looking up a former gateway.
func (s *Store) AdmittedGateways() (all []Gateway) {
	c := s.config.Load()
	for _, n := range admissionNodes(c) {
		if a, ok := decodeAdmission(n[:], c.entity(admissionRef(n))); ok && c.evicted[n] == nil && !c.isForgotten(n) {
			all = append(all, c.admittedGateway(n, a))
		}
	}
	return all
}

// GatewayNames returns the names of all gateways that have an admission, including departed ones. The caller owns the map.
func (s *Store) GatewayNames() map[gateway.ID]string {
	return maps.Clone(s.config.Load().gatewayNames())
}

func (c *configSnapshot) decodeGatewayNames() map[gateway.ID]string {
	names := map[gateway.ID]string{}
	for _, n := range admissionNodes(c) {
		a, ok := decodeAdmission(n[:], c.entity(admissionRef(n)))
		switch {
		case !ok:
		case c.evicted[n] != nil:
			names[n] = a.Name
		default:
			names[n] = c.admittedGateway(n, a).Name
		}
	}
	return names
}

func gatewayOf(n gateway.ID, e *entity) Gateway {
	g := gatewayTable.decode(e)
	g.Node = n
	return g
}

// FindGateway returns a gateway by its name, its ID, or a prefix of the ID with at least 6 digits, in this order. A member
// takes precedence over a gateway of the same name that has left. FindGateway returns an error that wraps ErrNotFound, or an *AmbiguousError.
func (s *Store) FindGateway(nameOrID string) (Gateway, error) {
	return MatchGateway(s.Gateways(), nameOrID)
}

// MatchGateway is like FindGateway, but searches the given gateways.
func MatchGateway(all []Gateway, nameOrID string) (Gateway, error) {
	named := func(g Gateway) bool { return g.Name == nameOrID }
	begins := func(g Gateway) bool { return strings.HasPrefix(g.Node.String(), nameOrID) }
	found := filter(all, named)
	if members := filter(found, func(g Gateway) bool { return !g.Left }); len(members) > 0 {
		found = members
	}
	if len(found) == 0 && len(nameOrID) >= minPrefix {
		found = filter(all, begins)
	}
	switch len(found) {
	case 0:
		return Gateway{}, fmt.Errorf("gateway %q: %w", nameOrID, ErrNotFound)
	case 1:
		return found[0], nil
	}
	e := &AmbiguousError{Name: nameOrID}
	for _, g := range found {
		e.IDs = append(e.IDs, g.Node.String())
	}
	slices.Sort(e.IDs)
	e.IDs = e.IDs[:min(len(e.IDs), maxAmbiguous)]
	return Gateway{}, e
}

func filter[T any](all []T, keep func(T) bool) (some []T) {
	for _, v := range all {
		if keep(v) {
			some = append(some, v)
		}
	}
	return some
}
