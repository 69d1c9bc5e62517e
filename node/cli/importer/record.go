package importer

import (
	"cmp"
	"encoding/json"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"gatemesh/node/api"
)

const hintShowconf = "import what `wg showconf INTERFACE` prints while the server runs; that lacks names and disabled clients"

// record parses the values of a database row, a JSON object or a section, and keeps the first error.
type record struct {
	b     *builder
	where string
	err   error
}

func (b *builder) record(where string) *record { return &record{b: b, where: where} }

func (r *record) check(err error) { r.err = cmp.Or(r.err, err) }

func (r *record) refusef(format string, args ...any) {
	r.check(refusef(r.where, "correct it, or "+hintShowconf, format, args...))
}

// number parses a port, an MTU or a number of seconds. Empty text yields 0.
func (r *record) number(what, text string) uint16 {
	n, err := strconv.ParseUint(cmp.Or(text, "0"), 10, 16)
	if err != nil {
		r.refusef("%s %s is not a number up to 65535", what, quote(text))
	}
	return uint16(n)
}

func (r *record) mtu(text string) int { return int(r.number("the MTU", text)) }

func (r *record) keepalive(text string) uint16 {
	if text == "off" {
		return 0
	}
	return r.number("the keepalive", text)
}

// parseTime reads a time as JavaScript, SQLite and its drivers write it, in UTC unless it says otherwise. It returns
// the zero time for anything else.
func parseTime(text string) time.Time {
	words := strings.SplitN(text, " ", 4) // time.Time.String has more fields after the offset
	text = strings.Join(words[:min(3, len(words))], " ")
	for _, layout := range []string{time.RFC3339, time.DateTime + "Z07:00", time.DateTime, time.DateTime + " -0700", time.DateOnly} {
		if t, err := time.Parse(layout, text); err == nil && t.UTC().Year() >= 1 && t.UTC().Year() <= 9999 {
			return t.UTC().Truncate(time.Second)
		}
	}
	return time.Time{}
}

// expiry parses an expiry time. Unparsable text is an error, since the zero time would mean "never".
func (r *record) expiry(text string) time.Time {
	t := parseTime(text)
	if t.IsZero() && text != "" {
		r.refusef("the expiry %s is not a time", quote(text))
	}
	return t
}

// jsonList parses a column that holds a JSON list.
func (r *record) jsonList(text string) (list []string) {
	if text != "" && json.Unmarshal([]byte(text), &list) != nil {
		r.refusef("%s is not a list", quote(text))
	}
	return list
}

// prefixes parses lists of addresses and networks, keeping host bits.
func (r *record) prefixes(lists ...string) (prefixes []netip.Prefix) {
	for _, text := range splitList(strings.Join(lists, ",")) {
		p, err := parsePrefix(r.where, text)
		if r.check(err); err != nil {
			return nil
		}
		prefixes = append(prefixes, p)
	}
	return prefixes
}

func (r *record) allowed(lists ...string) []netip.Prefix {
	allowed, err := r.b.allowedIPs(r.where, lists...)
	r.check(err)
	return allowed
}

// addAddresses adds addresses to the server.
func (r *record) addAddresses(lists ...string) {
	r.check(r.b.quickSetting(r.where, "Address", strings.Join(lists, ",")))
}

// addNetworks assigns the first address of each network to the server.
func (r *record) addNetworks(lists ...string) {
	for _, p := range r.prefixes(lists...) {
		r.addAddresses(netip.PrefixFrom(p.Masked().Addr().Next(), p.Bits()).String())
	}
}

// setPublicAddress records the public endpoint, given as HOST or HOST:PORT.
func (b *builder) setPublicAddress(text string) {
	host, port, err := net.SplitHostPort(text)
	if err != nil {
		host = text
	}
	b.setPublic(host, port)
}

// client returns the client settings that differ from the server's defaults. The server does not depend on them, so an invalid
// setting is dropped with a warning.
func (r *record) client(dns []string, mtu string, routes ...string) (c api.ClientSettings) {
	lines, defaults := r.b.record(r.where), r.b.Server.Defaults
	if dns = splitList(sanitize(strings.Join(dns, ","))); len(dns) > 0 && !slices.Equal(dns, defaults.DNS) {
		c.DNS = dns
	}
	if n := lines.mtu(mtu); lines.err == nil && n != defaults.MTU {
		c.MTU = n
	}
	for _, p := range lines.prefixes(routes...) {
		c.AllowedIPs = append(c.AllowedIPs, p.Masked())
	}
	if slices.Equal(c.AllowedIPs, defaults.AllowedIPs) {
		c.AllowedIPs = nil
	}
	if lines.err != nil {
		r.b.warnf(r.where, "a setting for client configurations is left out%s", strings.TrimPrefix(lines.err.Error(), r.where))
	}
	return c
}

// hooks records wg-quick's four hooks and its Table setting. get returns each value by the column name that managers use.
func (r *record) hooks(get func(name string) string) {
	for _, h := range [][2]string{{"Table", "routing_table"}, {"PreUp", "pre_up"}, {"PostUp", "post_up"}, {"PreDown", "pre_down"}, {"PostDown", "post_down"}} {
		r.b.hook(r.where, h[0], get(h[1]))
	}
}

// restriction records, as a Hook, a manager's setting that limits what clients can reach.
func (r *record) restriction(key, value string) {
	r.b.Hooks = append(r.b.Hooks, Hook{
		Where: printable(r.where), Key: key, Command: sanitize(shorten(value, maxNote)), Effect: Restricts,
		Here: hereRestricts,
	})
}

// add adds the peer, unless the record has an error.
func (r *record) add(p peer) error {
	if r.err != nil {
		return r.err
	}
	p.where = r.where
	return r.b.add(p)
}

// joinNote joins the remarks that are not empty.
func joinNote(remarks ...string) string {
	return strings.Join(slices.Compact(slices.DeleteFunc(remarks, func(s string) bool { return s == "" })), "; ")
}
