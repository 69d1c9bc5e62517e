package bench

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/jedib0t/go-pretty/v6/text"

	"gatemesh/internal/printable"
	"gatemesh/node/api"
)

func introduction(gateways, devices int) string {
	return text.Bold.Sprintf("%s and %s run on this machine.",
		count(gateways, "real gateway"), count(devices, "simulated WireGuard device"))
}

func linkLines(link api.Link, port *api.AdminPort) []string {
	lines := []string{
		"Watch in a browser. This link logs you in, once:",
		"  " + text.Colors{text.Bold, text.Underline}.Sprint(printable.Text(link.URL)),
	}
	if port != nil {
		lines = append(lines,
			text.Faint.Sprint("The browser warns of the certificate. Its SHA-256 fingerprint must be"),
			"  "+text.Faint.Sprint(printable.Text(port.Fingerprint)))
	}
	return append(lines, "")
}

func linkCommand(program, socket string) []string {
	return []string{
		"For a link to the web page, run:",
		fmt.Sprintf("  %s --socket %q user login-link %s", program, socket, demoKind), "",
	}
}

func farewell(program string) []string {
	return []string{
		"", "The gateways are stopped, and their data is deleted. To start your own gateway:",
		"  " + text.Bold.Sprint(program, " up"),
	}
}

// eventLines puts the time before the first line, and indents the other lines.
func eventLines(at time.Time, lines []string) (all []string) {
	prefix := text.Faint.Sprint(at.Format(time.TimeOnly))
	for _, line := range lines {
		all = append(all, prefix+"  "+line)
		prefix = strings.Repeat(" ", len(time.TimeOnly))
	}
	return all
}

func killedLine(gateway string, devices int) string {
	return text.FgRed.Sprint("Killed ", gateway) + ", which served " + count(devices, "device") + "."
}

func startedLines(gateway string) []string {
	return []string{
		"Started " + gateway + " again. It accepts new devices.",
		"Connected devices move to " + gateway + " once it has run stably for " + span(demoProbation) + ".",
	}
}

// balanceLine describes the loads of the running gateways. The map serving has the gateway of each device. The result
// even says whether these gateways serve all connected devices, and no gateway lacks more than one device of its share.
func balanceLine(gateways []string, serving map[string]string) (line string, even bool) {
	devices := len(serving) - servedBy("", serving)
	if devices == 0 {
		return "", false
	}
	var loads []string
	served := 0
	for _, name := range gateways {
		n := servedBy(name, serving)
		if n < devices/len(gateways)-1 {
			return "", false
		}
		served += n
		loads = append(loads, fmt.Sprint(name, " serves ", n))
	}
	return text.FgGreen.Sprint("Devices rebalanced") + ": " + strings.Join(loads, ", ") + ".", served == devices
}

// outageLines describes a failover. The maps before and after have the gateway of each device, by device ID.
func outageLines(o outage, before, after map[string]string) []string {
	moved := map[string]int{}
	for id, gateway := range before {
		if to := after[id]; gateway == o.gateway && to != o.gateway && to != "" {
			moved[to]++
		}
	}
	var targets []string
	for _, name := range slices.Sorted(maps.Keys(moved)) {
		targets = append(targets, fmt.Sprint(moved[name], " by ", printable.Text(name)))
	}
	served := share(o.gaps.Count, o.moved, "device") + " served again"
	colour := text.FgGreen
	if o.gaps.Count < o.moved {
		colour = text.FgRed
	}
	served = colour.Sprint(served)
	if len(targets) > 0 {
		served += ": " + strings.Join(targets, ", ")
	}
	lines := []string{served + "."}
	if o.gaps.Count > 0 {
		gap := text.Bold.Sprint("Longest gap between replies: ", ms(o.gaps.Max))
		if o.others.Count > 0 {
			gap += "; " + ms(o.others.Max) + " for the other devices"
		}
		lines = append(lines, gap+".")
	}
	return lines
}

// takeoverLine states the gap of a failover, which must not be nil, in the words and with the rounding of the web page.
func takeoverLine(m api.Migration) string {
	gap := math.Round(*m.Gap)
	switch {
	case *m.Gap < 10:
		gap = math.Round(*m.Gap*10) / 10
	case *m.Gap >= 1000:
		gap = math.Round(*m.Gap/100) * 100
	}
	return fmt.Sprintf("The takeover was complete %s after the last heartbeat of %s, which came before the kill.",
		ms(gap), printable.Text(m.From))
}

// States of a gateway that the demo knows before the cluster does.
const (
	stateKilled   = "killed"
	stateStarting = "starting"
)

// panel is the part of the demo's display that changes: a row for each gateway, with a dot for each of its devices.
type panel struct {
	gateways []string          // names, in the order of the rows
	states   map[string]string // by gateway name: stateKilled, stateStarting, or a state of an api.Gateway
	// by device ID: the gateway that served the device first, and gives the device's dot its colour
	first     map[string]string
	serving   map[string]string // by device ID: the gateway that serves the device; "" if none does
	next      step              // zero while a step is performed
	restarted time.Time         // see demoRun; zero while a step is performed
	keyboard  bool
}

// replies is what the devices observe at the moment.
type replies struct {
	pings    int64           // number of answered pings
	interval time.Duration   // time between a device's pings
	silent   map[string]bool // IDs of the devices that get no replies
}

func newPanel(gateways []api.Gateway, serving map[string]string, keyboard bool) panel {
	p := panel{states: map[string]string{}, first: serving, serving: map[string]string{}, keyboard: keyboard}
	maps.Copy(p.serving, serving)
	p.update(gateways, nil)
	p.gateways = slices.Sorted(maps.Keys(p.states))
	return p
}

// update records what the cluster reports.
func (p *panel) update(gateways []api.Gateway, devices []api.Device) {
	for _, g := range gateways {
		if state := p.states[g.Name]; state != stateKilled && state != stateStarting {
			p.states[g.Name] = g.State
		}
	}
	for _, d := range devices {
		if _, simulated := p.serving[d.ID]; simulated {
			p.serving[d.ID] = d.Gateway
		}
	}
}

func (p *panel) lines(r replies, now time.Time) []string {
	lines := []string{""}
	for _, name := range p.gateways {
		lines = append(lines, p.row(name, r.silent))
	}
	lines = append(lines, "", fmt.Sprintf("  %s get replies. Each pings every %s; %d pings answered.",
		share(len(p.serving)-len(r.silent), len(p.serving), "device"), span(r.interval), r.pings))
	lines = append(lines, "  "+text.FgYellow.Sprint(p.countdown(now)))
	if p.keyboard {
		key := func(key rune, effect string) string { return text.ReverseVideo.Sprintf(" %c ", key) + " " + effect }
		lines = append(lines, "  "+strings.Join([]string{
			key(KeyKill, "kill a gateway"), key(KeyStart, "start it again"), key(KeyLink, "new link"),
			key(KeyQuit, "quit"),
		}, "   "))
	}
	return lines
}

// row shows a gateway's state and devices. A hollow dot is a device that gets no replies.
func (p *panel) row(gateway string, silent map[string]bool) string {
	var ids []string
	for id, serving := range p.serving {
		if serving == gateway {
			ids = append(ids, id)
		}
	}
	order := func(id string) string { // the gateway's first devices stay in place, and the others follow
		return strings.TrimPrefix(p.first[id], gateway) + " " + id
	}
	slices.SortFunc(ids, func(a, b string) int { return cmp.Compare(order(a), order(b)) })
	var dots strings.Builder
	for _, id := range ids {
		if silent[id] {
			dots.WriteString(text.FgRed.Sprint("○"))
		} else {
			dots.WriteString(p.colour(p.first[id]).Sprint("●"))
		}
	}
	state := p.states[gateway]
	colour := text.FgRed
	switch state {
	case api.Alive:
		colour = text.FgGreen
	case stateStarting:
		colour = text.FgYellow
	}
	return fmt.Sprintf("  %s %s %2d %s", p.colour(gateway).Sprint(printable.Text(gateway)),
		colour.Sprintf("%-8s", printable.Text(state)), len(ids), &dots)
}

func (p *panel) colour(gateway string) text.Color {
	colours := []text.Color{text.FgCyan, text.FgHiBlue, text.FgMagenta} // similar to the colours on the page
	return colours[max(0, slices.Index(p.gateways, gateway))%len(colours)]
}

// countdown announces the next step or the rebalancing, or returns "".
func (p *panel) countdown(now time.Time) string {
	until := func(t time.Time) string { return fmt.Sprintf("%.0f s", max(1, math.Ceil(t.Sub(now).Seconds()))) }
	left := until(p.next.at)
	rebalancing := p.restarted.Add(demoProbation)
	switch {
	case now.Before(rebalancing) && rebalancing.Before(p.next.at):
		return "The gateways will rebalance their devices in " + until(rebalancing) + "."
	case p.next.key == KeyKill:
		return "A gateway will be killed in " + left + "."
	case p.next.key == KeyStart:
		return "The gateway will be started again in " + left + "."
	case p.next.key == KeyQuit && !p.keyboard:
		return "The demo ends in " + left + "."
	}
	return ""
}
