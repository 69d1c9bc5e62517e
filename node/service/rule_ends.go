package service

import (
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"regexp"
	"slices"
	"strings"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/network"
)

// ruleEnds parses the ends (source and destination) of rules, and binds device names to the devices that currently have them.
type ruleEnds struct {
	rules *network.CompiledRules
	find  func(name string) (cluster.Device, error) // returns API errors

	named   []cluster.Device // the devices found so far, each with its RuleID
	unnamed []cluster.Key    // the subset whose RuleID is not stored yet
}

func (s *Service) ruleEnds(c *network.CompiledRules) *ruleEnds {
	return &ruleEnds{rules: c, find: s.deviceCalled}
}

// deviceCalled is like FindDevice but matches only names, so that a mistyped name is not taken for a key prefix.
func (s *Service) deviceCalled(name string) (cluster.Device, error) {
	d, err := s.store.FindDevice(name)
	switch {
	case errors.As(err, new(*cluster.AmbiguousError)):
		return d, api.Errorf(api.Ambiguous, "rename one of them; see `gatemesh conflicts`", "several devices are called %q", name)
	case err == nil && d.Name == name, err != nil && !errors.Is(err, cluster.ErrNotFound):
		return d, err
	}
	devices := s.store.Devices()
	c, err := s.rules()
	if err != nil {
		return d, err
	}
	names := make([]string, 0, len(devices))
	for _, d := range devices {
		names = append(names, d.Name)
	}
	names = append(names, "devices", "gateways", "internet") // never suggest "any": it resembles many names and allows everything
	hint := api.DidYouMean(name, names, "`gatemesh device list` lists them")
	for _, kind := range []cluster.SelectorKind{cluster.SelectTag, cluster.SelectNetwork} {
		if other := (cluster.Selector{Kind: kind, Name: name}); c.Exists(other) {
			hint = fmt.Sprintf("did you mean %q?", other)
		}
	}
	return d, api.Errorf(api.NotFound, hint, "no device is called %q", name)
}

func (e *ruleEnds) parse(which, text string) (cluster.Selector, error) {
	end, err := cluster.ParseSelector(text)
	if err != nil {
		const hint = "write a device's name, tag:NAME, network:NAME, an address, a prefix, devices, gateways, internet or any"
		return end, api.Errorf(api.Invalid, hint, "%s %.80q: %v", which, text, err)
	}
	if end.Kind != cluster.SelectDevice || end.Device != "" {
		return end, nil
	}
	d, err := e.find(end.Name)
	if err != nil {
		return end, err
	}
	if d.RuleID == "" {
		e.unnamed = append(e.unnamed, d.Key)
	}
	d.RuleID = d.RuleIDOrNew()
	end.Device, e.named = d.RuleID, append(e.named, d)
	return end, nil
}

// ofRule parses the source and destination of a rule.
func (e *ruleEnds) ofRule(fromText, toText string) (from, to cluster.Selector, err error) {
	if from, err = e.parse("from", fromText); err != nil {
		return from, to, err
	}
	if len(from.Ports) > 0 {
		return from, to, api.Errorf(api.Invalid, "put ports in --to; replies are allowed automatically", "from %q: only the destination has ports", fromText)
	}
	to, err = e.parse("to", toText)
	return from, to, err
}

// barePort matches a destination that has a port but no protocol and cannot be an IPv6 address.
var barePort = regexp.MustCompile(`^(\[.*\]|(?:device:|network:|tag:)?[^:]+):(\d+)$`)

// ofFlow parses the source and destination of a test or an expectation. A port without a protocol means TCP.
func (e *ruleEnds) ofFlow(fromText, toText string) (from, to cluster.Selector, err error) {
	if from, to, err = e.ofRule(fromText, barePort.ReplaceAllString(toText, "$1:tcp/$2")); err != nil {
		return from, to, err
	}
	if err := network.CheckFlow(from, to); err != nil {
		return from, to, api.Errorf(api.Invalid, "write it like --from anna --to 10.99.0.5:443, [fd00::5]:udp/53 or printer:icmp",
			"from %s to %s: %v", fromText, toText, err)
	}
	return from, to, nil
}

// checkExists refuses a tag or a network that does not exist. orForce is appended to the hint for a tag.
func (e *ruleEnds) checkExists(end cluster.Selector, orForce string) error {
	switch {
	case e.rules.Exists(end):
	case end.Kind == cluster.SelectTag:
		hint := fmt.Sprintf("assign it to a device with `gatemesh device set NAME --tag %s`%s", end.Name, orForce)
		return api.Errorf(api.NotFound, api.DidYouMean(end.Name, e.rules.Tags(), hint), "no device has the tag %q", end.Name)
	case end.Kind == cluster.SelectNetwork:
		names := slices.Sorted(maps.Keys(e.rules.Networks))
		return api.Errorf(api.NotFound, api.DidYouMean(end.Name, names, "`gatemesh network list` lists them"), "no network is called %q", end.Name)
	}
	return nil
}

// withGatewayAddress replaces a leading gateway name in a destination with the gateway's mesh address, unless a device has the
// same name.
func (s *Service) withGatewayAddress(to string) (string, error) {
	name, port, _ := strings.Cut(to, ":")
	if d, err := s.store.FindDevice(name); err == nil && d.Name == name {
		return to, nil
	}
	gateways, err := s.store.Gateways()
	for _, g := range gateways {
		if g.Name == name && len(g.Mesh) > 0 {
			return withPort(g.Mesh[0].Addr().WithZone(""), port), nil
		}
	}
	return to, err
}

func withPort(a netip.Addr, port string) string {
	if a.Is6() {
		return fmt.Sprintf("[%s]:%s", a, port)
	}
	return fmt.Sprintf("%s:%s", a, port)
}
