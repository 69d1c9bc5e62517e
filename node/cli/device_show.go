package cli

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"gatemesh/node/api"
)

func deviceText(d api.Device, now time.Time) string {
	var b strings.Builder
	row := func(name, text string) { fmt.Fprintf(&b, "%-10s %s\n", name, text) }
	row("name", d.Name)
	if d.Owner != "" {
		row("belongs to", d.Owner)
	}
	if valueOf(d.Note) != "" {
		row("note", *d.Note)
	}
	if len(d.Tags) > 0 {
		row("tags", strings.Join(d.Tags, ", "))
	}
	row("id", d.ID)
	row("addresses", dash(strings.Join(d.Addresses, ", ")))
	if len(d.Networks) > 0 {
		row("networks", api.JoinNetworks(d.Networks))
	}
	for _, text := range d.Unrouted {
		row("not routed", text)
	}
	row("enabled", strconv.FormatBool(d.Enabled))
	if d.Enrolment != nil {
		row("enrolled", enrolmentText(d))
	}
	if d.Expired {
		row("expired", expiryText(d))
	} else if d.Expires != nil {
		row("expires", expiryText(d))
	}
	if d.Expired || slices.Contains(d.Problems, api.ExpiresSoon) {
		row("", renewalHint(d))
	}
	if valueOf(d.CallAt) != "" {
		row("call at", *d.CallAt)
	}
	if valueOf(d.Keepalive) > 0 {
		row("keepalive", fmt.Sprintf("%d s", *d.Keepalive))
	}
	row("gateway", dash(d.Gateway)+deviceMarks(d))
	if p := d.Preference; p != nil {
		row("prefers", preferenceText(*p, d.Gateway))
	}
	if d.Since != nil {
		row("since", ago(d.Since, now))
	}
	row("endpoint", dash(d.Endpoint))
	row("handshake", ago(d.LastHandshake, now))
	row("received", bytesText(d.RxBytes))
	row("sent", bytesText(d.TxBytes))
	if len(d.Conflicts) > 0 {
		row("conflicts", fmt.Sprintf("%d; `gatemesh conflicts` lists them", len(d.Conflicts)))
	}
	if c := d.Client; c != nil {
		row("client", fmt.Sprintf("version %s on %s, host %s; it follows the cluster", dash(c.Version), dash(c.OS), dash(c.Hostname)))
	}
	row("last file", fileText(d.File))
	if needsFile(d) {
		row("", fmt.Sprintf("hint: renew it with `gatemesh device file %s --update FILE`", d.Name))
	}
	if r := d.Reach; r != nil {
		row("reached", reachText(r))
		row("NAT open", dash(strings.Join(r.OpenPaths, ", ")))
		for _, f := range r.Failures {
			row("failover", failureText(f, d))
			if f.Hint != "" {
				row("", "hint: "+strings.ReplaceAll(f.Hint, "NAME", d.Name))
			}
		}
	}
	return b.String()
}

// valueOf returns what p points to, or the zero value if p is nil.
func valueOf[T any](p *T) T { return *cmp.Or(p, new(T)) }

func fileText(f *api.DeviceFile) string {
	switch {
	case f == nil:
		return "not recorded"
	case f.NoBackups:
		return fmt.Sprintf("endpoint %s; backup gateways: none until you give --no-backup-gateways=false", f.Endpoint)
	}
	return fmt.Sprintf("endpoint %s; backup gateways: %s", f.Endpoint, cmp.Or(strings.Join(f.Backups, ", "), "none"))
}

func reachText(r *api.Reach) string {
	text := "directly"
	if r.Proxy != "" {
		text = fmt.Sprintf("through %s, which passes its packets on", r.Proxy)
	}
	if r.Balancer != "" {
		text += "; it sends to the load balancer at " + r.Balancer
	}
	if r.Virtual != "" {
		text += "; it sends to the virtual address " + r.Virtual
	}
	return text
}

func failureText(f api.Failure, d api.Device) string {
	then := f.Successor + " takes over"
	switch {
	case f.Outcome == api.CutOff:
		then = d.Name + " is cut off"
	case f.Outcome == api.Uncertain:
		then = d.Name + " may be cut off"
	case f.Successor == d.Gateway:
		then = d.Gateway + " keeps " + d.Name
	}
	if f.Down {
		return fmt.Sprintf("%s is down, so %s: %s", f.Gateway, then, f.Reason)
	}
	return fmt.Sprintf("if %s dies, %s: %s", f.Gateway, then, f.Reason)
}

// deviceMarks returns the device's problems in parentheses, to be appended to its gateway's name.
func deviceMarks(d api.Device) string {
	var marks []string
	if d.Silent {
		marks = append(marks, "silent")
	}
	if r := d.Reach; r != nil && r.Dependent {
		if f := r.Failures[len(r.Failures)-1]; f.Outcome == api.CutOff {
			marks = append(marks, "depends on "+f.Gateway)
		} else {
			marks = append(marks, "may depend on "+f.Gateway)
		}
	}
	if marks = append(marks, d.Problems...); len(marks) == 0 {
		return ""
	}
	return " (" + strings.Join(marks, ", ") + ")"
}
