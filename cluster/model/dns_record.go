package model

import (
	"errors"
	"fmt"
	"net/netip"
	"strings"
)

// Limits of the DNS records. A merge may exceed them.
const (
	MaxDNSRecords = 500
	// MaxDNSTargets limits the records of one name, so that an answer fits 512 bytes. Some resolvers never use TCP.
	MaxDNSTargets = 10
)

// DNSRecord gives a name an address, or the addresses of a device. A name may have several records.
type DNSRecord struct {
	// Name is in lower case, without the final dot. "*.DOMAIN" stands for all names below DOMAIN, at any depth.
	Name string
	// Target is one address or a device, without ports.
	Target Selector
}

// ParseRecordName returns the name of a DNSRecord in its normal form.
func ParseRecordName(s string) (string, error) {
	domain, isWildcard := strings.CutPrefix(s, "*.")
	domain, err := ParseDomain(domain)
	if err != nil {
		return "", fmt.Errorf("%.80q is not a name such as wiki.corp.example or *.apps.corp.example", s)
	}
	if err := checkResolvable(domain); err != nil {
		return "", err
	}
	if isWildcard {
		return "*." + domain, nil
	}
	return domain, nil
}

// ParseRecordTarget reads an IP address, or a device as in [ParseSelector].
func ParseRecordTarget(s string) (Selector, error) {
	target, err := ParseSelector(s)
	isAddress := target.Prefix.IsSingleIP() && !target.Prefix.Addr().IsMulticast()
	if err != nil || len(target.Ports) > 0 || (!isAddress && target.Kind != SelectDevice) {
		return Selector{}, fmt.Errorf("%.80q is neither an IP address nor a device", s)
	}
	return target, nil
}

// ParseDNSRecord is the inverse of [DNSRecord.String]. A device must be resolved to its ID.
func ParseDNSRecord(s string) (r DNSRecord, err error) {
	name, target, _ := strings.Cut(s, "=")
	if r.Name, err = ParseRecordName(name); err != nil {
		return DNSRecord{}, err
	}
	if r.Target, err = ParseRecordTarget(target); err != nil {
		return DNSRecord{}, err
	}
	if r.Target.Kind == SelectDevice && r.Target.Device == "" {
		return DNSRecord{}, errors.New("the device has no ID")
	}
	return r, nil
}

// String returns NAME=TARGET.
func (r DNSRecord) String() string { return r.Name + "=" + r.Target.String() }

// Key is equal for two records with the same name and target, also if the device was renamed between them.
func (r DNSRecord) Key() string {
	if r.Target.Device != "" {
		return r.Name + " " + r.Target.Device
	}
	return r.Name + " " + r.Target.String()
}

// Domain returns the name without the label of a wildcard.
func (r DNSRecord) Domain() string { return strings.TrimPrefix(r.Name, "*.") }

// Address returns the target's address; zero for a device.
func (r DNSRecord) Address() netip.Addr { return r.Target.Prefix.Addr() }

// DNSRecordChange is a change of the DNS records.
type DNSRecordChange struct {
	Add    []DNSRecord
	Remove []DNSRecord // matched by Key
	Named  []Key       // devices that the records in Add refer to and that have no RuleID yet
}
