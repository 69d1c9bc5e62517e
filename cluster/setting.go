package cluster

import (
	"cmp"
	"context"
	"fmt"
	"net/netip"
	"slices"
	"strconv"
	"strings"

	"gatemesh/cluster/crdt"
)

const (
	kindSetting = "setting" // the ID is the name
	fieldValue  = "value"
)

var _ = declare(kind{
	name: kindSetting, Kind: crdt.Kind{NoFutureStamps: true, NeedsEpoch: func(id []byte, _ *cell) bool { return isDirectory(string(id)) }},
	idText: nameID, flagsOf: settingFlags, audit: auditSetting,
	fields: []field{{name: fieldValue, flags: conflicts | crdt.Unbounded, text: settingText}, {name: fieldPrefix + "*"}, {name: fieldImported}, {name: fieldOwn}},
})

// settingFlags returns whether a setting is public, and whether it affects access rights. Settings that are not public count as
// secrets.
func settingFlags(name string) (flags crdt.Flags) {
	if _, ok := FindAdminSetting(name); ok || name == settingULA || name == SettingImport || isDefault(name) {
		flags |= public
	}
	if isDefault(name) || isLoginDirectory(name) || name == SettingTagRoles || name == SettingTOTPRoles || name == SettingFlowLogRoles || isLoginPolicy(name) {
		flags |= revokes
	}
	return flags
}

// auditSetting shows the summary of a Directory in place of its value, and a list in place of its elements.
func auditSetting(rec *AuditRecord, id []byte, was, is *entity) {
	if l, ok := listSettings[string(id)]; ok {
		rec.Changes = nil
		if c := (FieldChange{fieldValue, l.value(was), l.value(is)}); c.Before != c.After {
			rec.Changes = []FieldChange{c}
		}
	}
	dropIfUnchanged(rec, id, was, is)
	if rec.Action != "" {
		rec.Action = "change"
	}
	summary := func(e *entity, otherwise string) string {
		if line, _, ok := strings.Cut(string(e.Value(fieldValue)), "\n"); ok && isPrintable(line) {
			return line
		}
		return otherwise
	}
	for i, c := range rec.Changes {
		if c.Field == fieldValue && isDirectory(string(id)) {
			rec.Changes[i] = FieldChange{fieldValue, summary(was, c.Before), summary(is, c.After)}
		}
	}
}

// Settings that limit who may join. The store only keeps them.
const (
	SettingJoins     = "joins"      // "on" or "off"
	SettingJoinHosts = "join-hosts" // see ParseHosts; empty: anywhere
)

// Defaults for the configuration files of devices without a value of their own.
const (
	SettingDeviceAllowedIPs = "device-allowed-ips" // for ParseAllowedIPs; empty: all destinations
	SettingDeviceDNS        = "device-dns"         // for ParseDNS; empty: SettingDNS decides
	SettingDeviceMTU        = "device-mtu"         // in bytes; empty: the device chooses
)

// SettingBranchSummary lists prefixes that each cover several branches. A configuration file routes such a prefix instead of listing
// the branches within it. See ParseBranchSummary.
const SettingBranchSummary = "branch-summary"

// SettingLoadBalancer describes the load balancer in front of gateways that share a public address.
const SettingLoadBalancer = "load-balancer"

// Values of SettingLoadBalancer. While it is not set, gateways act as with BalancerAbsent.
const (
	BalancerHealthChecked = "health-checked" // a balancer, or keepalived, that checks /readyz
	BalancerAnnounced     = "announced"      // routers, to which each gateway's host announces the address by BGP or OSPF
	BalancerUnchecked     = "unchecked"      // a balancer without a health check
	BalancerAbsent        = "absent"         // no balancer: the address is a name with a record for each gateway
)

// SettingReturnRoutes says how routed networks find the gateways for their packets to devices.
const SettingReturnRoutes = "return-routes"

// Values of SettingReturnRoutes.
const (
	ReturnStatic    = "static"    // by a static route to one gateway, or to a virtual address
	ReturnAnnounced = "announced" // by routes that each gateway's host announces by BGP or OSPF
	ReturnVRRP      = "vrrp"      // by a static route to an address that another program moves between the gateways' hosts
)

// SettingGatewayNAT describes the NAT between the gateways and the internet. If it is unset, a new flow from a gateway behind a
// NAT is assumed to get an arbitrary source address.
const SettingGatewayNAT = "gateway-nat"

// Values of SettingGatewayNAT.
const (
	NATOneToOne = "one-to-one" // everything that a gateway sends to the internet leaves from its public address and port
	NATAbsent   = "absent"     // no NAT: if a public name resolves to a private address, devices get that address too
)

// Settings for users and logins.
const (
	SettingLoginHours = "login-hours" // lifetime of a new login, decimal
	SettingOwnDevices = "own-devices" // number of devices that a person may add, decimal
	SettingTOTPRoles  = "totp-roles"  // roles that require one-time codes, separated by commas

	// SettingOwnerGraceHours is the number of hours, in decimal, for which a person's devices keep working while the directory
	// does not confirm the person.
	SettingOwnerGraceHours = "owner-grace-hours"
)

// Settings that bound the history, decimal. The store only keeps them.
const (
	SettingHistoryDays       = "history-days"
	SettingHistoryDetailDays = "history-detail-days"
	SettingHistoryMB         = "history-mb"
)

// Settings that a gateway reads when it starts.
const (
	SettingGatewayMTU  = "gateway-mtu"  // size in bytes of the largest packet that a gateway sends into the tunnel; default 1420
	SettingGatewayPort = "gateway-port" // UDP port for devices, on gateways without a port of their own; default 51820
)

const minGatewayMTU, maxGatewayMTU = 1280, 1420

// Settings with the prefixes of device addresses.
const (
	SettingPool = "pool"
	settingULA  = "ula"
)

// AdminSetting describes a setting that administrators may change.
type AdminSetting struct {
	Name    string
	Default string             // value while it is not set
	Empty   string             // word that stands for the empty value in commands; "" if there is no such word
	Meaning string             // one line for help texts
	Check   func(string) error // returns why a value is invalid
}

// AdminSettings lists the settings that administrators may change, sorted by name. An entry added here appears in `gatemesh
// cluster`, `gatemesh config` and the audit log. Read its value with [Store.AdminSetting].
var AdminSettings = []AdminSetting{
	{SettingAdminNames, "", "none", "additional host names of the web page, for the cluster's certificate authority", parses(ParseAdminNames)},
	{SettingAuditDays, strconv.Itoa(DefaultAuditDays), "", "days for which audit records are kept", between(1, 3650)},
	{
		SettingAuditLevel, AuditAll, "", "changes that the audit log records: all, security or off",
		oneOf(AuditAll, AuditSecurity, AuditOff),
	},
	{SettingBranchSummary, "", "none", "prefixes that cover all branches, so that adding a branch does not change other devices' files", parses(ParseBranchSummary)},
	{SettingClientBalancers, "", "none", "load balancers that the client tries first, by device tag: TAG=HOST:PORT, …", parses(ParseBalancers)},
	{SettingClientKillSwitch, "", "none", "tags of the devices whose client never sends the tunnel's traffic outside the tunnel", parses(ParseKillSwitch)},
	{SettingDeviceAllowedIPs, "", "all", "destinations that new devices route through the tunnel; cluster: the pool and all networks", checkAllowedIPs},
	{SettingDeviceDNS, "", "auto", "resolvers and search domains of new devices, or none; auto: the setting dns decides", parses(ParseDNS)},
	{SettingDeviceMTU, "", "auto", "MTU of devices without --mtu; used in new configuration files and by the gateways", orNone(between(1280, 1420))},
	{
		SettingDNS, DNSForward, "", "name server inside the tunnel: forward (to the resolvers), on (also names of devices) or off",
		oneOf(DNSForward, DNSOn, DNSOff),
	},
	{SettingDNSDomain, DefaultDNSDomain, "", "DNS domain for the names of devices and gateways", parses(parseOwnDomain)},
	{SettingDNSPublicName, "", "none", "NAME[:PORT] of the cluster in new device files; see `gatemesh dns`", orNone(checkPublicName)},
	{SettingDNSResolvers, "", "host", "upstream resolvers for other names: [DOMAIN=]ADDRESS[:PORT], …", parses(ParseResolvers)},
	{SettingDownloadLimits, "", "none", "speed limit towards each device with a tag, in bits per second: TAG=20M, …", atMost(maxTagLimits, tagLimitEntries)},
	{SettingFlowLog, "off", "", "whether gateways record who connects to what: on or off; see `gatemesh history flows`", oneOf("on", "off")},
	{SettingFlowLogDays, "30", "", "days for which the flow log is kept", between(1, 3650)},
	{SettingFlowLogMB, "1000", "", "maximum size of the flow log on each gateway, in MB; the oldest records are deleted first", between(100, 100_000)},
	{SettingFlowLogRoles, "", "none", "roles that may read the flow log besides admin: operator, viewer", checkFlowLogRoles},
	{SettingFlowLogSyslog, "", "none", "name of the syslog receiver to which gateways send the flow log; see `gatemesh alert`", orNone(checkReceiverName)},
	{SettingGatewayMTU, "", "default", "MTU of the gateways, from their next start", orNone(between(minGatewayMTU, maxGatewayMTU))},
	{SettingGatewayNAT, "", "unset", "NAT between the gateways and the internet: one-to-one or absent", orNone(oneOf(NATOneToOne, NATAbsent))},
	{SettingGatewayPort, "", "default", "UDP port of gateways without --listen, from their next start", orNone(between(1, 65535))},
	{SettingHistoryDays, "90", "", "days for which events and traffic are kept", between(1, 3650)},
	{SettingHistoryDetailDays, "7", "", "days for which traffic is kept in 5-minute intervals instead of hourly", between(1, 3650)},
	{SettingHistoryMB, "1000", "", "maximum size of the history on each gateway, in MB; the oldest days are deleted first", between(10, 1_000_000)},
	{SettingJoinHosts, "", "any", "prefixes, addresses and host names from which gateways may join", parses(ParseHosts)},
	{SettingJoins, "on", "", "whether new gateways may join: on or off", oneOf("on", "off")},
	{
		SettingLoadBalancer, "", "unset", "load balancer at a shared --public address: health-checked, announced (by BGP or OSPF), unchecked or absent",
		orNone(oneOf(BalancerHealthChecked, BalancerAnnounced, BalancerUnchecked, BalancerAbsent)),
	},
	{SettingLoginDestinations, "", "none", "what devices may reach before their owner has logged in, such as an OpenID provider", atMost(maxLoginEntries, ParseLoginDestinations)},
	{SettingLoginHours, "12", "", "hours after which a person has to log in again", between(1, 720)},
	{SettingMaxInstances, "", "none", "maximum number of gateways that serve devices", orNone(between(1, MaxInstances))},
	{SettingOwnDevices, "5", "", "devices that each person may add for themselves", between(0, 100)},
	{SettingOwnerGraceHours, "168", "", "hours until a person's devices are disabled if the directory does not confirm the person", between(1, 2160)},
	{SettingPolicy, LeastLoaded, "", "how gateways share devices: least-loaded, round-robin or weighted", oneOf(Policies...)},
	{SettingPreferences, "", "none", "gateways and sites that tagged devices prefer; see `gatemesh gateway policy`", atMost(maxPreferences, ParsePreferences)},
	{SettingPool, "", "", "prefix from which new devices get addresses; existing devices keep theirs", checkPool},
	{SettingRebalance, "on", "", "whether connected devices move to gateways and sites that join or return: on or off", oneOf("on", "off")},
	{SettingRequireLogin, "", "none", "devices that need a login of their owner, and its lifetime: tag:NAME=12h group:NAME=7d …", atMost(maxLoginEntries, ParseLoginRequirements)},
	{
		SettingReturnRoutes, ReturnStatic, "", "how routed networks reach the devices: static, announced (by BGP or OSPF) or vrrp",
		oneOf(ReturnStatic, ReturnAnnounced, ReturnVRRP),
	},
	{
		SettingSteeringAddresses, AddressesInFile, "", "gateway addresses to which stock devices are steered without a proxy: file (those in the device's file) or any",
		oneOf(AddressesInFile, AnyAddress),
	},
	{SettingTagRoles, "", "none", "who may assign a tag: TAG=ROLE, …; unlisted tags used in rules need an administrator", atMost(maxTagRoles, tagRoleEntries)},
	{SettingTOTPRoles, "", "none", "roles whose people must use one-time codes, such as admin,operator", checkRoles},
	{SettingUploadLimits, "", "none", "speed limit from each device with a tag, in bits per second: TAG=2M, …", atMost(maxTagLimits, tagLimitEntries)},
}

// FindAdminSetting returns the description of a setting, and whether there is one.
func FindAdminSetting(name string) (AdminSetting, bool) {
	i := slices.IndexFunc(AdminSettings, func(s AdminSetting) bool { return s.Name == name })
	if i < 0 {
		return AdminSetting{}, false
	}
	return AdminSettings[i], true
}

func oneOf(values ...string) func(string) error {
	return func(s string) error {
		if !slices.Contains(values, s) {
			return fmt.Errorf("is %q; use one of %s", s, strings.Join(values, ", "))
		}
		return nil
	}
}

func between(low, high int) func(string) error {
	return func(s string) error {
		if n, err := strconv.Atoi(s); err != nil || n < low || n > high || strconv.Itoa(n) != s {
			return fmt.Errorf("is %q; use a number from %d to %d", s, low, high)
		}
		return nil
	}
}

// orNone wraps check to also accept the empty value.
func orNone(check func(string) error) func(string) error {
	return func(s string) error {
		if s == "" {
			return nil
		}
		return check(s)
	}
}

func parses[T any](parse func(string) (T, error)) func(string) error {
	return func(s string) error {
		if _, err := parse(s); err != nil {
			return fmt.Errorf("is %q; %w", s, err)
		}
		return nil
	}
}

// atMost is like parses, but also limits the number of entries. The parser of a listSetting has no limit of its own, because a merge
// may exceed the limit.
func atMost[S ~[]E, E any](limit int, parse func(string) (S, error)) func(string) error {
	return parses(func(s string) (S, error) {
		all, err := parse(s)
		if len(all) > limit {
			return nil, fmt.Errorf("too many entries: %d, the limit is %d", len(all), limit)
		}
		return all, err
	})
}

// maxJoinHosts limits the entries of SettingJoinHosts.
const maxJoinHosts = 64

// Hosts is a list of permitted hosts.
type Hosts struct {
	Prefixes []netip.Prefix
	Names    []string
}

// ParseHosts reads at most 64 prefixes, addresses and host names, separated by white space or commas.
func ParseHosts(s string) (h Hosts, err error) {
	entries := splitList(s)
	if len(entries) > maxJoinHosts {
		return h, fmt.Errorf("too many hosts: %d, the limit is %d", len(entries), maxJoinHosts)
	}
	for _, entry := range entries {
		if p, err := ParseHost(entry); err == nil {
			h.Prefixes = append(h.Prefixes, p)
		} else if _, err := parseDomain(entry); err == nil {
			h.Names = append(h.Names, entry)
		} else {
			return Hosts{}, fmt.Errorf("%.80q is not a prefix such as 192.0.2.0/24, an address or a host name", entry)
		}
	}
	return h, nil
}

func splitList(s string) []string {
	return strings.FieldsFunc(s, func(r rune) bool { return r == ',' || r == ' ' || r == '\t' })
}

func parsePrefixes(s string, limit int) (out []netip.Prefix, err error) {
	for _, f := range splitList(s) {
		p, err := ParseHost(f)
		if err != nil {
			return nil, fmt.Errorf("%q is not a prefix such as 192.0.2.0/24", f)
		}
		out = append(out, p)
	}
	if len(out) > limit {
		return nil, fmt.Errorf("too many prefixes: %d, the limit is %d", len(out), limit)
	}
	return out, nil
}

// ParseHost reads a prefix or an address.
func ParseHost(s string) (netip.Prefix, error) {
	if a, err := netip.ParseAddr(s); err == nil && a.Zone() == "" {
		a = a.Unmap()
		return netip.PrefixFrom(a, a.BitLen()), nil
	}
	p, err := netip.ParsePrefix(s)
	return p.Masked(), err
}

// AdminSetting returns the value of a setting in AdminSettings, or its default.
func (s *Store) AdminSetting(name string) string { return s.config.Load().adminSetting(name) }

func (c *configSnapshot) adminSetting(name string) string {
	if value, ok := c.setting(name); ok {
		return string(value)
	}
	known, _ := FindAdminSetting(name)
	return known.Default
}

// MaxInstances returns the maximum number of gateways that serve devices; 0: no limit.
func (s *Store) MaxInstances() (int, error) {
	text := s.AdminSetting(SettingMaxInstances)
	if text == "" {
		return 0, nil
	}
	return ParseMaxInstances([]byte(text))
}

// Setting returns the value of a setting, and whether it is set. The slice belongs to the caller.
func (s *Store) Setting(name string) (value []byte, ok bool) {
	value, ok = s.config.Load().setting(name)
	return slices.Clone(value), ok
}

// setting is like Store.Setting, but the value must not be modified.
func (c *configSnapshot) setting(name string) (value []byte, ok bool) {
	if len(name) > crdt.MaxID {
		return nil, false
	}
	return settingValue(name, c.entity(settingRef(name)))
}

func settingRef(name string) ref { return crdt.RefOf(kindSetting, []byte(name)) }

func readSetting(r reader, name string) ([]byte, bool, error) {
	if len(name) > crdt.MaxID {
		return nil, false, nil
	}
	e, err := crdt.ReadEntity(r, settingRef(name))
	if err != nil {
		return nil, false, err
	}
	value, ok := settingValue(name, e)
	return value, ok, nil
}

func settingValue(name string, e *entity) (value []byte, ok bool) {
	if l, ok := listSettings[name]; ok {
		value := l.value(e)
		return []byte(value), value != ""
	}
	c := e.Get(fieldValue)
	if c == nil {
		return nil, false
	}
	return c.Value, true
}

// SetSettings writes all given settings in one transaction, except those that are unchanged. Names have 1 to 128
// bytes, values at most MaxValue, all together at most 192 KiB. A change of the pool may fail with a *PoolError.
func (s *Store) SetSettings(ctx context.Context, values map[string][]byte) error {
	for name := range values {
		if err := checkLength("setting name", len(name), crdt.MaxID); err != nil {
			return err
		}
		if name == "" {
			return &LimitError{What: "setting name", Min: 1, Max: crdt.MaxID}
		}
		if err := checkLength("setting "+name, len(values[name]), MaxValue); err != nil {
			return err
		}
		if name == SettingMaxInstances && len(values[name]) > 0 {
			if _, err := ParseMaxInstances(values[name]); err != nil {
				return err
			}
		}
	}
	return s.update(ctx, func(t *tx) error { return t.setSettings(values) })
}

func (t *tx) setSettings(values map[string][]byte) error {
	for _, name := range sortedKeys(values) {
		if l, ok := listSettings[name]; ok {
			if err := l.put(t, settingRef(name), string(values[name])); err != nil {
				return err
			}
			continue
		}
		e, err := t.Entity(settingRef(name))
		if err != nil {
			return err
		}
		if e.Get(fieldValue) != nil && t.IsUnchanged(settingRef(name), fieldValue, values[name]) {
			continue
		}
		if name == SettingPool {
			if err := t.growPool(string(values[name])); err != nil {
				return err
			}
		}
		if err := t.Put(settingRef(name), fieldValue, values[name]); err != nil {
			return err
		}
	}
	return nil
}

// Settings that configure identity directories. They are not public, so every version hides them. Each is one cell, because a
// merge of two writes could send one server's password to another server.
const (
	SettingLDAP = "ldap"
	SettingOIDC = "oidc"
)

// AlertPrefix is the name prefix of alert settings. Their values are also encoded as a Directory.
const AlertPrefix = "alert-"

func isLoginDirectory(setting string) bool { return setting == SettingLDAP || setting == SettingOIDC }

func isDirectory(setting string) bool {
	return isLoginDirectory(setting) || strings.HasPrefix(setting, AlertPrefix)
}

// Directory is the value of SettingLDAP or SettingOIDC.
type Directory struct {
	Summary  string // one line without secrets, for the audit log
	Settings []byte // in the caller's encoding; nil: there is no such directory
	// Suspended means that a renewal has ended the setting, because a thief may have written it. Settings is then nil. Every renewal
	// ends SettingLDAP and SettingOIDC: they let people log in as administrators, and a thief can forge their writer and their time.
	Suspended bool
}

// encodeDirectory returns the stored value of a directory setting. The first line is the summary. The settings follow.
func encodeDirectory(d Directory) []byte {
	if d.Settings == nil {
		return nil
	}
	return append([]byte(brief(d.Summary)+"\n"), d.Settings...)
}

// Directory returns the value of SettingLDAP or SettingOIDC.
func (s *Store) Directory(setting string) Directory { return s.config.Load().directory(setting) }

func (c *configSnapshot) directory(setting string) (d Directory) {
	stored, _ := c.setting(setting)
	value, valid := string(stored), !isUndone(stored)
	if isLoginDirectory(setting) && value != "" {
		value, valid = c.unmarked(value)
	}
	summary, settings, ok := strings.Cut(value, "\n")
	if d.Suspended = !valid; ok && isPrintable(summary) {
		d.Summary = summary
	}
	if ok && valid {
		d.Settings = []byte(settings)
	}
	return d
}

// AlertSettings returns the settings with the AlertPrefix that were ever written, by name.
func (s *Store) AlertSettings() map[string]Directory {
	c, all := s.config.Load(), map[string]Directory{}
	for r := range c.entities {
		if r.Kind() != kindSetting {
			continue
		}
		if name := string(r.ID()); strings.HasPrefix(name, AlertPrefix) {
			all[name] = c.directory(name)
		}
	}
	return all
}

// SetDirectories writes the settings that differ or are suspended. It may return ErrAwaitingEpoch, or an error that wraps
// ErrTooLarge.
func (s *Store) SetDirectories(ctx context.Context, bySetting map[string]Directory) error {
	return s.update(ctx, func(t *tx) error { return t.setDirectories(bySetting) })
}

func (t *tx) setDirectories(bySetting map[string]Directory) error {
	for _, setting := range sortedKeys(bySetting) {
		value := encodeDirectory(bySetting[setting])
		if isLoginDirectory(setting) && value != nil {
			marked, err := t.marked(string(value))
			if err != nil {
				return err
			}
			value = []byte(marked)
		}
		if err := t.PutChanged(settingRef(setting), map[string][]byte{fieldValue: value}); err != nil {
			return err
		}
	}
	return nil
}

// GatewayPort returns the UDP port of gateways that have none of their own.
func (s *Store) GatewayPort() uint16 {
	port, _ := parsePort(s.AdminSetting(SettingGatewayPort)) // replicated values are not validated
	return cmp.Or(port, defaultDevicePort)
}
