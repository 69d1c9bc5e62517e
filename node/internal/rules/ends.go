package rules

import (
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"regexp"
	"slices"
	"strings"

	"gatemesh/cluster/model"
	"gatemesh/internal/fault"
	"gatemesh/node/api"
)

// Ends parses the ends (source and destination) of rules, and binds device names to the devices that currently have
// them.
type Ends struct {
	Compiled *Compiled
	Find     func(name string) (model.Device, error) // finds a device by name; its errors are API errors
	// People and Groups return what user and group selectors can name.
	People func() (model.People, error)
	Groups func() []api.Group

	Named   []model.Device // the devices found so far, each with its RuleID
	unnamed []model.Key    // keys of the found devices whose RuleID is not stored yet
}

// Parse parses one end of a rule. The parameter which is "from" or "to", for the errors.
func (e *Ends) Parse(which, text string) (model.Selector, error) {
	end, err := model.ParseSelector(text)
	if err != nil {
		hint := "write a device's name, tag:NAME, user:NAME, group:NAME, network:NAME, set:NAME, an address, a prefix, devices, gateways, internet or any"
		if _, ok := errors.AsType[model.PortsError](err); ok {
			hint = "correct the ports"
		} else if strings.Contains(text, ",") {
			hint = "give each source and each destination by itself: only ports are separated by commas"
		}
		return end, fault.Errorf(fault.Invalid, hint, "%s %.80q: %v", which, text, err)
	}
	if end.Kind == model.SelectUser || end.Kind == model.SelectGroup {
		return e.bindPeople(end)
	}
	if end.Kind != model.SelectDevice || end.Device != "" {
		return end, nil
	}
	d, err := e.Find(end.Name)
	if err != nil {
		return end, err
	}
	if d.RuleID == "" {
		e.unnamed = append(e.unnamed, d.Key)
	}
	d.RuleID = d.RuleIDOrNew()
	end.Device = d.RuleID
	e.Named = append(e.Named, d)
	return end, nil
}

// ofRule parses the source and destination of a rule.
func (e *Ends) ofRule(fromText, toText string) (from, to model.Selector, err error) {
	if from, err = e.Parse("from", fromText); err != nil {
		return from, to, err
	}
	if len(from.Ports) > 0 {
		return from, to, fault.Errorf(fault.Invalid, "put ports in --to; replies are allowed automatically",
			"from %q: only the destination can have ports", fromText)
	}
	to, err = e.Parse("to", toText)
	return from, to, err
}

// barePort matches a destination that has a port but no protocol and cannot be an IPv6 address.
var barePort = regexp.MustCompile(`^(\[.*\]|(?:device:|domain:|network:|set:|tag:)?[^:]+):(\d+)$`)

// OfFlow parses the source and destination of a test or an expectation. A port without a protocol means TCP.
func (e *Ends) OfFlow(fromText, toText string) (from, to model.Selector, err error) {
	if from, to, err = e.ofRule(fromText, barePort.ReplaceAllString(toText, "$1:tcp/$2")); err != nil {
		return from, to, err
	}
	if err := CheckFlow(from, to); err != nil {
		return from, to, fault.Errorf(fault.Invalid,
			"write it like --from anna --to 10.99.0.5:443, [fd00::5]:udp/53 or printer:icmp",
			"from %s to %s: %v", fromText, toText, err)
	}
	return from, to, nil
}

// ofExpectation is like OfFlow, but the destination may also be a bare host name, unless a device has that name.
func (p *Plan) ofExpectation(fromText, toText string) (from, to model.Selector, err error) {
	host, _, _ := strings.Cut(toText, ":")
	if _, err := netip.ParseAddr(host); err == nil || !strings.Contains(host, ".") || strings.ContainsAny(host, "[/") {
		return p.OfFlow(fromText, toText)
	}
	if _, err := p.Find(host); fault.CodeOf(err) != fault.NotFound {
		return p.OfFlow(fromText, toText)
	}
	if host == toText {
		return from, to, fault.Errorf(fault.Invalid, "write it like app.crm.example:443", "to %.80q: the destination needs one port", toText)
	}
	from, to, err = p.OfFlow(fromText, "domain:"+toText)
	if err != nil {
		return from, to, err
	}
	if _, found := p.Compiled.Domains.Match(to.Name); !found && !p.AnyNetwork {
		return from, to, fault.Errorf(fault.NotFound, "`gatemesh device list` and `gatemesh network list` list them",
			"%.80q is neither a device nor a name of a domain network", host)
	}
	return from, to, nil
}

// CheckExists refuses a tag, group, network or set that does not exist. orForce is appended to the hint for a tag or group.
func (e *Ends) CheckExists(end model.Selector, orForce string) error {
	switch {
	case e.Compiled.Exists(end):
	case end.Kind == model.SelectTag:
		hint := fmt.Sprintf("assign it to a device with `gatemesh device set NAME --tag %s`%s", end.Name, orForce)
		return fault.Errorf(fault.NotFound, api.DidYouMean(end.Name, e.Compiled.Tags(), hint),
			"no device has the tag %q", end.Name)
	case end.Kind == model.SelectGroup:
		return e.checkGroup(end, orForce)
	case end.Kind == model.SelectNetwork:
		names := slices.Sorted(maps.Keys(e.Compiled.Networks))
		return fault.Errorf(fault.NotFound, api.DidYouMean(end.Name, names, "`gatemesh network list` lists them"),
			"no network is called %q", end.Name)
	case end.Kind == model.SelectSet:
		names := slices.Sorted(maps.Keys(e.Compiled.Sets))
		return fault.Errorf(fault.NotFound, api.DidYouMean(end.Name, names, "`gatemesh rule set list` lists them"),
			"no set with members is called %q", end.Name)
	}
	return nil
}
