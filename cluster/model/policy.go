package model

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
)

// Settings that decide which gateway serves a device.
const (
	SettingPolicy = "policy"
	// SettingRebalance is "on" if gateways move connected devices to even out their loads, and "off" otherwise.
	SettingRebalance = "rebalance"
	// SettingSteeringAddresses says which gateways' addresses a stock device may learn while its entry gateway runs.
	SettingSteeringAddresses = "steering-addresses"
	// SettingPreferences holds all preferences; see ParsePreferences and listSetting.
	SettingPreferences = "policy-preferences"
)

// Values of SettingPolicy: how devices that connect are shared among gateways.
const (
	LeastLoaded = "least-loaded" // choose a gateway with low load relative to its capacity
	RoundRobin  = "round-robin"  // choose each gateway in turn
	Weighted    = "weighted"     // choose each gateway in turn, in proportion to its capacity
)

// Values of SettingSteeringAddresses.
const (
	AddressesInFile = "file" // only the addresses that the device's file names
	AnyAddress      = "any"
)

// Policies lists the values of SettingPolicy, the default first.
var Policies = []string{LeastLoaded, RoundRobin, Weighted}

const (
	// MaxPreferences is the maximum number of entries in SettingPreferences.
	MaxPreferences = 256
	sitePrefix     = "site:"
)

var gatewayNameText = regexp.MustCompile(`^[A-Za-z0-9_.-]{1,63}$`)

// CheckSite returns an error if site is not a valid site name. "none" is reserved for no site.
func CheckSite(site string) error {
	if CheckTag(site) != nil || site == "none" {
		return fmt.Errorf("%.40q is not a valid site name", site)
	}
	return nil
}

// Preference names the gateway or site that should serve the devices with a tag. It uses names, so it also applies to a
// gateway that is reinstalled under its old name.
type Preference struct {
	Tag           string
	Gateway, Site string // exactly one is set
}

// NewPreference reads a target, which is GATEWAY or site:SITE.
func NewPreference(tag, target string) (Preference, error) {
	if site, ok := strings.CutPrefix(target, sitePrefix); ok {
		if err := CheckTag(tag); err != nil {
			return Preference{}, err
		}
		return Preference{Tag: tag, Site: site}, CheckSite(site)
	}
	if !gatewayNameText.MatchString(target) {
		return Preference{}, fmt.Errorf("%.80q is neither a gateway's name nor site:SITE", target)
	}
	return Preference{Tag: tag, Gateway: target}, CheckTag(tag)
}

// Target returns the preferred gateway or site in the syntax that NewPreference accepts.
func (p Preference) Target() string {
	if p.Site != "" {
		return sitePrefix + p.Site
	}
	return p.Gateway
}

// Includes reports whether a gateway is preferred. The zero Preference includes none.
func (p Preference) Includes(g Gateway) bool {
	return (p.Gateway != "" && p.Gateway == g.Name) || (p.Site != "" && p.Site == g.Site)
}

// Preferences is ordered by precedence, and has at most one entry per tag.
type Preferences []Preference

// ParsePreferences reads a list such as "branch=gwa, sales=site:berlin".
func ParsePreferences(s string) (all Preferences, err error) {
	for _, f := range SplitList(s) {
		tag, target, ok := strings.Cut(f, "=")
		if !ok || all.Index(tag) >= 0 {
			return nil, fmt.Errorf("%.80q is not TAG=GATEWAY or TAG=site:SITE, or names a tag twice", f)
		}
		p, err := NewPreference(tag, target)
		if err != nil {
			return nil, err
		}
		all = append(all, p)
	}
	return all, nil
}

func (all Preferences) String() string {
	texts := make([]string, len(all))
	for i, p := range all {
		texts[i] = p.Tag + "=" + p.Target()
	}
	return strings.Join(texts, ", ")
}

// Index returns the position of the preference for a tag, or -1.
func (all Preferences) Index(tag string) int {
	return slices.IndexFunc(all, func(p Preference) bool { return p.Tag == tag })
}

// For returns the first preference that matches one of tags, or the zero value.
func (all Preferences) For(tags Tags) Preference {
	if i := slices.IndexFunc(all, func(p Preference) bool { return tags.Has(p.Tag) }); i >= 0 {
		return all[i]
	}
	return Preference{}
}

// Of returns the preference of a device: the first that matches one of its tags, or else the gateway that its client is
// assigned to. The latter has no Tag. The zero Preference means that the device has none.
func (all Preferences) Of(d *DeviceRecord) Preference {
	if p := all.For(d.Tags); p.Tag != "" || d.File.Client == nil {
		return p
	}
	return Preference{Gateway: d.File.Client.Assigned}
}
