package service

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"gatemesh/node/api"
)

// host is the living gateways of one machine. They die together.
type host struct {
	gateways []string
	devices  int // that they serve

	takers         []string // those that take devices
	capacity, load int      // of the takers, in devices

	risk
}

// risk is the devices that cannot do without a host although there are others.
type risk struct {
	certain, uncertain int
	names              []string // nil: too many
	hint               string
}

// absentGateway is a member that this gateway does not hear.
type absentGateway struct {
	name    string
	stopped bool // it is known not to run; else it may serve devices beyond a split
}

// verdict is the answer to "can I lose any one gateway?".
type verdict struct {
	yes           bool
	because, hint string
	losses        []api.Loss
}

// Outcomes of a host's death, from the mildest on.
const (
	fits = iota
	overloads
	mayCutOff
	cutsOff
	endsService
)

// death is what the death of one host would do.
type death struct {
	outcome       int
	cutOff        int     // devices
	share         float64 // of their capacity that the others would use
	because, hint string
}

// judge decides for the gateway called self. It names the gravest reason for a no, and for a yes the closest case.
func judge(self string, hosts []host, absent []absentGateway) verdict {
	var v verdict
	var worst death
	for i, h := range hosts {
		d := dies(h, slices.Delete(slices.Clone(hosts), i, i+1))
		if i == 0 || cmp.Or(d.outcome-worst.outcome, d.cutOff-worst.cutOff, cmp.Compare(d.share, worst.share)) > 0 {
			worst = d
		}
		for _, name := range h.gateways {
			l := api.Loss{Gateway: name, Safe: d.outcome == fits, Devices: h.devices, CutOff: d.cutOff}
			if !l.Safe {
				l.Reason = d.because
			}
			v.losses = append(v.losses, l)
		}
	}
	slices.SortFunc(v.losses, func(a, b api.Loss) int { return cmp.Compare(a.Gateway, b.Gateway) })
	v.yes, v.because, v.hint = worst.outcome == fits, worst.because, worst.hint
	var unseen, stopped []string
	for _, g := range absent {
		if g.stopped {
			stopped = append(stopped, g.name)
		} else {
			unseen = append(unseen, g.name)
		}
	}
	switch {
	case len(unseen) > 0:
		v.yes, v.because = false, fmt.Sprintf("%s cannot see %s, which may have died or may serve devices beyond a split", self, listed(unseen))
		v.hint = "check the hosts and the network between them; remove a gateway that is gone for good with `gatemesh gateway remove NAME`"
	case len(stopped) > 0:
		v.because += fmt.Sprintf("; %s %s down already", listed(stopped), byNumber(len(stopped), "is", "are"))
		if worst.outcome == endsService || worst.outcome == overloads {
			v.hint = "start " + listed(stopped) + " again"
		}
	}
	return v
}

// dies returns what would happen without a host.
func dies(h host, others []host) death {
	var rest host
	for _, o := range others {
		rest.gateways, rest.takers = append(rest.gateways, o.gateways...), append(rest.takers, o.takers...)
		rest.capacity, rest.load = rest.capacity+o.capacity, rest.load+o.load
	}
	slices.Sort(rest.takers)
	dead, takers, load := listed(h.gateways), listed(rest.takers), rest.load+h.devices
	if len(h.gateways) > 1 {
		dead = "the host of " + dead
	}
	d := death{cutOff: h.certain + h.uncertain, share: float64(load) / float64(max(rest.capacity, 1))}
	switch {
	case len(rest.takers) == 0:
		d.outcome, d.cutOff = endsService, h.devices
		d.because, d.hint = nobodyLeft(h.gateways, dead, rest.gateways)
	case h.certain > 0:
		d.outcome, d.because, d.hint = cutsOff, h.risk.text(dead), h.hint
	case h.uncertain > 0:
		d.outcome, d.because, d.hint = mayCutOff, h.risk.text(dead), h.hint
	case load > rest.capacity:
		d.outcome = overloads
		d.because = fmt.Sprintf("without %s, %s would have %s and room for %d", dead, takers, countDevices(load), rest.capacity)
		d.hint = fmt.Sprintf("add a gateway, or room for %d more with `gatemesh gateway set NAME --capacity N`", load-rest.capacity)
	case h.devices == 0 && load == 0:
		d.because = fmt.Sprintf("without %s, %s would have room for %s", dead, takers, countDevices(rest.capacity))
	default:
		percent := (100*load + rest.capacity - 1) / rest.capacity
		d.because = fmt.Sprintf("without %s, %s would serve %s at %d %% of %s capacity",
			dead, takers, countDevices(load), percent, byNumber(len(rest.takers), "its", "their"))
	}
	return d
}

// nobodyLeft says why no gateway would take devices. idle are those of other hosts.
func nobodyLeft(gateways []string, dead string, idle []string) (because, hint string) {
	switch {
	case len(idle) > 0:
		return fmt.Sprintf("without %s no gateway would take devices: %s %s drained or not ready", dead, listed(idle), byNumber(len(idle), "is", "are")),
			"`gatemesh status` there says why; `gatemesh drain --undo` ends a drain"
	case len(gateways) > 1:
		return listed(gateways) + " run on one host, and would die together", "start a gateway on another machine"
	}
	return dead + " is the only gateway that runs", "start a second one on another machine; `gatemesh token create` prints the command"
}

func (r risk) text(dead string) string {
	text := countDevices(r.certain) + " would be cut off"
	if r.certain == 0 {
		text = countDevices(r.uncertain) + " might be cut off"
	} else if r.uncertain > 0 {
		text += fmt.Sprintf(" and %d more might", r.uncertain)
	}
	if len(r.names) > 0 {
		text += " (" + strings.Join(r.names, ", ") + ")"
	}
	return fmt.Sprintf("without %s, %s", dead, text)
}

func countDevices(n int) string { return fmt.Sprint(n, byNumber(n, " device", " devices")) }

func byNumber(n int, one, many string) string {
	if n == 1 {
		return one
	}
	return many
}

// listed returns "a", "a and b", "a, b and c", "a, b and 2 more".
func listed(names []string) string {
	switch n := len(names); {
	case n < 2:
		return strings.Join(names, "")
	case n > 3:
		return fmt.Sprintf("%s, %s and %d more", names[0], names[1], n-2)
	default:
		return strings.Join(names[:n-1], ", ") + " and " + names[n-1]
	}
}
