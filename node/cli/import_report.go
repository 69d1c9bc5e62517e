package cli

import (
	"cmp"
	"fmt"
	"io"
	"maps"
	"net/netip"
	"slices"
	"strings"

	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/jedib0t/go-pretty/v6/text"

	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/api/wgquick"
	"gatemesh/node/cli/importer"
)

// importReport is all that an administrator should know before an import. It holds no secret.
type importReport struct {
	Files     []string            `json:"files"`
	Interface string              `json:"interface"`
	Server    api.WireGuardServer `json:"server"`
	Plan      api.ImportPlan      `json:"plan"`
	Warnings  []importer.Warning  `json:"warnings"`
	Hooks     []importer.Hook     `json:"hooks"`
	Changes   []importChange      `json:"changes"`
	Obstacles []*api.Error        `json:"obstacles"` // why the import would be refused now
}

// importChange describes a change in behaviour that affects the server's clients.
type importChange struct {
	Text    string   `json:"text"`
	Devices []string `json:"devices,omitempty"` // affected devices; empty: possibly all
}

func newImportReport(r importer.Result, plan api.ImportPlan) importReport {
	report := importReport{
		Files: r.Files, Interface: r.Interface, Server: r.Server.WithoutSecrets(), Plan: plan, Changes: importChanges(r, plan),
		Warnings: append([]importer.Warning{}, r.Warnings...), Hooks: append([]importer.Hook{}, r.Hooks...), Obstacles: []*api.Error{},
	}
	for _, m := range r.Missing {
		report.Obstacles = append(report.Obstacles, m.Err)
	}
	if plan.Obstacle != nil {
		report.Obstacles, report.Plan.Obstacle = append(report.Obstacles, plan.Obstacle), nil
	}
	return report
}

// importChanges lists how the import affects clients, the most serious change first.
func importChanges(r importer.Result, plan api.ImportPlan) (all []importChange) {
	add := func(devices []string, format string, args ...any) {
		all = append(all, importChange{fmt.Sprintf(format, args...), devices})
	}
	isServer := func(dns string) bool {
		return slices.ContainsFunc(r.Server.Addresses, func(own netip.Prefix) bool { return own.Addr().String() == dns })
	}
	var askServer []string
	for _, p := range r.Server.Peers {
		if slices.ContainsFunc(p.Client.DNS, isServer) || len(p.Client.DNS) == 0 && slices.ContainsFunc(r.Server.Defaults.DNS, isServer) {
			askServer = append(askServer, p.Name)
		}
	}
	if plan.Userspace != "" {
		add(nil, "This gateway has no TUN interface, so clients lose its services at the tunnel's address, "+
			"and nothing behind it can connect to them: %s.", plan.Userspace)
	}
	if slices.ContainsFunc(r.Hooks, importer.Hook.Urgent) {
		add(nil, "Clients may reach more than before, because the hooks marked with ! are not run.")
	}
	if plan.Capacity > 0 {
		add(nil, "A gateway serves only %d devices unless it has a --capacity. If this one has none, it gets %d; give that to every other one.",
			node.DefaultCapacity, plan.Capacity)
	}
	if len(plan.NoNAT) > 0 && plan.Userspace == "" {
		add(nil, "This gateway routes %s without NAT, as the server did. Gateways that join masquerade, unless you give them "+
			"`gatemesh gateway set NAME --no-nat`.", wgquick.Join(plan.NoNAT, false))
	}
	if masqueradesMore(&r.Server, plan.NoNAT) {
		add(nil, "Gateways masquerade (NAT) addresses that the server's files do not: other hosts will see a gateway's address in place of a "+
			"client's. If they have a route to the clients, prevent that with `gatemesh gateway set NAME --no-nat PREFIX,…`.")
	} else if slices.ContainsFunc(r.Hooks, importer.Hook.MayTranslate) && masqueradesMore(
		&api.WireGuardServer{Peers: r.Server.Peers, NAT4: r.Masquerades}, plan.NoNAT) { // as if those hooks had no NAT
		add(nil, "Gateways masquerade (NAT) all clients, in both IP versions; a hook of unknown effect may have done the same. "+
			"If the server routed without NAT, restore that with `gatemesh gateway set NAME --no-nat PREFIX,…`.")
	}
	add(nil, "Closed from now on: clients reach no link-local address and no cloud's metadata service, unless a rule names it, "+
		"and not the host's loopback. "+
		"Packets with a client's address are accepted only from the tunnel, and ICMP errors only about a client's own flows. "+
		"Unless this host forwards already, it forwards only from and to the tunnel.")
	add(nil, "Clients reach each other, and other hosts reach them, as long as the cluster has no defaults. After `gatemesh rule default`, "+
		"hosts connect to clients only from a routed network or by a rule.")
	if len(askServer) > 0 {
		add(askServer, "Every gateway has the server's address inside the tunnel, so run its services on each. These clients ask a DNS resolver there:")
	} else if len(r.Server.Addresses) > 0 {
		add(nil, "Every gateway has the address %s. If clients use a service there, such as DNS, run it on every gateway.", r.Server.Addresses[0].Addr())
	}
	add(nil, "Hosts in the LAN need a routed network (`gatemesh network add --routed`) to reach the server's address inside the tunnel, "+
		"and, once there is a second gateway, to reach clients that another gateway serves.")
	add(nil, "While the gateway at the address in their files is dead, clients that start cannot connect, and those behind a router "+
		"are cut off. To prevent that, make that address a --virtual-address of the gateways, or renew their files with `gatemesh device file`.")
	return all
}

// masqueradesMore reports whether the gateway translates an address of a client for which the server's files have no NAT.
func masqueradesMore(s *api.WireGuardServer, noNAT []netip.Prefix) bool {
	newlyTranslated := func(a netip.Addr) bool {
		return (a.Is4() && !s.NAT4 || a.Is6() && !s.NAT6) && !slices.ContainsFunc(noNAT, func(p netip.Prefix) bool { return p.Contains(a) })
	}
	return slices.ContainsFunc(s.Peers, func(p api.WireGuardPeer) bool { return slices.ContainsFunc(p.Addresses, newlyTranslated) })
}

// print writes the report as text. full adds a line per device, and lists all devices that a change affects.
func (r *importReport) print(w io.Writer, full bool) error {
	var b strings.Builder
	r.writeServer(&b)
	if full && len(r.Server.Peers) > 0 {
		if err := r.writeDevices(&b); err != nil {
			return err
		}
	}
	var warnings, changes, obstacles []string
	for _, x := range r.Warnings {
		warnings = append(warnings, x.String())
	}
	for _, x := range r.Changes {
		const few = 10
		if n := len(x.Devices); n > few && !full {
			x.Devices = append(x.Devices[:few:few], fmt.Sprintf("and %d more", n-few))
		}
		changes = append(changes, x.Text+" "+strings.Join(x.Devices, ", "))
	}
	for _, x := range r.Obstacles {
		obstacles = append(obstacles, x.Message+"; hint: "+x.Hint)
	}
	writeList(&b, "Warnings", append(warnings, r.Plan.Warnings...))
	r.writeHooks(&b)
	writeList(&b, "What changes for the clients", changes)
	writeList(&b, "Before the import can be done", obstacles)
	_, err := io.WriteString(w, b.String())
	return err
}

func (r *importReport) writeServer(b *strings.Builder) {
	s, files := &r.Server, r.Files
	if len(files) > 3 {
		files = []string{files[0], fmt.Sprintf("and %d more files", len(files)-1)}
	}
	fmt.Fprintf(b, "Server %s, read from %s\n\n", strings.TrimSpace(r.Interface+" ("+s.Kind+")"), strings.Join(files, ", "))
	row := func(name, value string) { fmt.Fprintf(b, "  %-15s %s\n", name, cmp.Or(value, "unknown")) }
	row("public key", s.PublicKey)
	row("public address", cmp.Or(s.Public, "not in its files; new devices get this host's address, or that of `gatemesh up --public`"))
	row("in the tunnel", wgquick.Join(s.Addresses, false))
	disabled := len(slices.DeleteFunc(slices.Clone(s.Peers), func(p api.WireGuardPeer) bool { return !p.Disabled }))
	row("devices", fmt.Sprintf("%d, of them %d disabled; new ones get addresses from %s", len(s.Peers), disabled, wgquick.Join(r.Plan.Pool, false)))
	label := "settings"
	for _, name := range slices.Sorted(maps.Keys(r.Plan.Settings)) {
		row(label, name+" "+r.Plan.Settings[name])
		label = ""
	}
	b.WriteByte('\n')
}

func (r *importReport) writeDevices(b *strings.Builder) error {
	const keyLength = 8 // enough to identify a device
	rows := make([]table.Row, 0, len(r.Server.Peers))
	for _, p := range r.Server.Peers {
		var addresses, also []string
		for _, a := range p.Addresses {
			addresses = append(addresses, a.String())
		}
		note := func(is bool, format string, args ...any) {
			if is {
				also = append(also, fmt.Sprintf(format, args...))
			}
		}
		note(p.Disabled, "disabled")
		note(!p.Expires.IsZero(), "expires %s", api.ExpiryText(p.Expires))
		note(p.PresharedKey != "", "preshared key")
		note(p.Keepalive > 0, "keepalive %d s", p.Keepalive)
		note(p.Endpoint != "", "endpoint %s", p.Endpoint)
		note(len(p.Networks) > 0, "networks %s", wgquick.Join(p.Networks, false))
		note(p.Note != "", "note %q", p.Note)
		rows = append(rows, table.Row{p.Name, p.PublicKey[:keyLength], dash(strings.Join(addresses, " ")), strings.Join(also, "; ")})
	}
	err := printTable(b, table.Row{"name", "key", "addresses", "also"}, rows)
	b.WriteByte('\n')
	return err
}

// writeHooks lists the hooks. Consecutive hooks with the same explanation print it once.
func (r *importReport) writeHooks(b *strings.Builder) {
	if len(r.Hooks) == 0 {
		return
	}
	b.WriteString("Hooks and settings of the host, which gatemesh does not run:\n")
	for i, h := range r.Hooks {
		mark := " "
		if h.Urgent() {
			mark = "!"
		}
		fmt.Fprintf(b, "  %s %s = %s\n", mark, h.Key, h.Command)
		if i+1 == len(r.Hooks) || r.Hooks[i+1].Here != h.Here {
			writeWrapped(b, "      → ", h.Here)
		}
	}
	b.WriteByte('\n')
}

func writeList(b *strings.Builder, title string, items []string) {
	if len(items) == 0 {
		return
	}
	fmt.Fprintf(b, "%s:\n", title)
	for _, item := range items {
		writeWrapped(b, "  * ", item)
	}
	b.WriteByte('\n')
}

// writeWrapped writes a paragraph with a hanging indent. It breaks no word, so that paths can be copied.
func writeWrapped(b *strings.Builder, bullet, paragraph string) {
	const width = 100
	indent := text.StringWidth(bullet)
	column, separator := indent, bullet
	for word := range strings.FieldsSeq(paragraph) {
		n := text.StringWidth(word)
		if column > indent && column+n > width {
			column, separator = indent, "\n"+strings.Repeat(" ", indent)
		}
		b.WriteString(separator + word)
		column, separator = column+n+1, " "
	}
	b.WriteByte('\n')
}
