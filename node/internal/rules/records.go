package rules

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"gatemesh/cluster/model"
	"gatemesh/internal/fault"
	"gatemesh/node/api"
)

// RecordPlan converts an administrator's input about DNS records to a store change. A record binds and protects its
// device as a rule does.
type RecordPlan struct {
	*Ends
	Trust NameTrust
	// Required describes the names that no record replaces. They are in lower case and end in a dot.
	Required map[string]string
	Change   model.DNSRecordChange
}

// Parse returns the records of one name.
func (p *RecordPlan) Parse(want api.NewDNSRecord) (all []model.DNSRecord, err error) {
	name, err := model.ParseRecordName(want.Name)
	if err != nil {
		return nil, fault.Errorf(fault.Invalid, "", "%v", err)
	}
	for _, text := range want.Targets {
		if _, err := model.ParseRecordTarget(text); err != nil {
			return nil, fault.Errorf(fault.Invalid, "write an address such as 10.0.0.5 or fd00::5, or device:NAME",
				"target of %s: %v", name, err)
		}
		target, err := p.Ends.Parse("target", text)
		if err != nil {
			return nil, err
		}
		all = append(all, model.DNSRecord{Name: name, Target: target})
	}
	return all, nil
}

// Add plans to add the records of one name, unless they exist. It returns all of these records.
func (p *RecordPlan) Add(want api.NewDNSRecord) ([]model.DNSRecord, error) {
	if n := len(want.Targets); n == 0 || n > model.MaxDNSTargets {
		return nil, fault.Errorf(fault.Invalid, fmt.Sprintf("give 1 to %d addresses or devices", model.MaxDNSTargets),
			"%.80q has %d targets", want.Name, n)
	}
	known := len(p.Named)
	records, err := p.Parse(want)
	if err != nil {
		return nil, err
	}
	for _, d := range p.Named[known:] {
		if err := p.Trust.Check(d); err != nil {
			return nil, err
		}
	}
	for _, r := range records {
		if hasRecord(p.Compiled.Records, r) || hasRecord(p.Change.Add, r) {
			continue
		}
		if what := p.Required[r.Name+"."]; what != "" {
			return nil, fault.Errorf(fault.Invalid, "choose another name: devices need this one to connect or to log in",
				"%s is %s", r.Name, what)
		}
		p.Change.Add = append(p.Change.Add, r)
	}
	p.Change.Named = p.unnamed
	return records, nil
}

func hasRecord(all []model.DNSRecord, r model.DNSRecord) bool {
	return slices.ContainsFunc(all, func(o model.DNSRecord) bool { return o.Name == r.Name && o.Key() == r.Key() })
}

// Remove plans to remove the records of a name: those with the given targets, or else all. A target is matched as
// [DescribeRecords] prints it, because its device may be gone.
func (p *RecordPlan) Remove(name string, targets []string) error {
	const hint = "`gatemesh dns list` lists them"
	normal, _ := model.ParseRecordName(name) // no record has an invalid name
	all := slices.DeleteFunc(slices.Clone(p.Compiled.Records), func(r model.DNSRecord) bool { return r.Name != normal })
	if len(all) == 0 {
		return fault.Errorf(fault.NotFound, hint, "%.80q has no DNS record", name)
	}
	if len(targets) == 0 {
		p.Change.Remove = all
	}
	for _, text := range targets {
		target, _ := model.ParseRecordTarget(text) // no record has an invalid target
		i := slices.IndexFunc(all, func(r model.DNSRecord) bool {
			return p.Compiled.Text(r.Target) == target.String() || r.Target.String() == target.String()
		})
		if i < 0 {
			return fault.Errorf(fault.NotFound, hint, "%s has no record for %.80q", normal, text)
		}
		p.Change.Remove = append(p.Change.Remove, all[i])
	}
	return nil
}

// Replace plans to give a name that has records exactly the given targets. As in Remove, a target whose device is gone
// may stay.
func (p *RecordPlan) Replace(name string, targets []string) error {
	if err := p.Remove(name, nil); err != nil {
		return err
	}
	added := api.NewDNSRecord{Name: name}
	var kept []model.DNSRecord
	for _, text := range targets {
		i := slices.IndexFunc(p.Change.Remove, func(r model.DNSRecord) bool { return p.Compiled.Text(r.Target) == text })
		if i < 0 {
			added.Targets = append(added.Targets, text)
		} else {
			kept = append(kept, p.Change.Remove[i])
		}
	}
	if len(added.Targets) > 0 || len(kept) == 0 { // Add refuses a name without targets
		records, err := p.Add(added)
		if err != nil {
			return err
		}
		kept = append(kept, records...)
	}
	p.Change.Remove = slices.DeleteFunc(p.Change.Remove, func(r model.DNSRecord) bool { return hasRecord(kept, r) })
	return nil
}

// RemoveOthers plans to remove all records but the given ones.
func (p *RecordPlan) RemoveOthers(kept []model.DNSRecord) {
	p.Change.Remove = slices.DeleteFunc(slices.Clone(p.Compiled.Records), func(r model.DNSRecord) bool {
		return hasRecord(kept, r)
	})
}

// CheckLimits enforces the maximum numbers of records. After a partition the records may already exceed a limit. A
// change that adds nothing is still allowed then.
func (p *RecordPlan) CheckLimits() error {
	after := slices.DeleteFunc(slices.Concat(p.Compiled.Records, p.Change.Add), func(r model.DNSRecord) bool {
		return hasRecord(p.Change.Remove, r)
	})
	if len(after) > max(model.MaxDNSRecords, len(p.Compiled.Records)) {
		return fault.Errorf(fault.Invalid, "use a wildcard, or a name server of your own with `gatemesh dns set --resolvers`",
			"a cluster has at most %d DNS records", model.MaxDNSRecords)
	}
	targets := map[string]int{}
	for _, r := range after {
		targets[r.Name]++
	}
	for _, r := range p.Change.Add {
		if targets[r.Name] > model.MaxDNSTargets {
			return fault.Errorf(fault.Invalid, "remove one with `gatemesh dns remove`",
				"%s can have at most %d targets", r.Name, model.MaxDNSTargets)
		}
	}
	return nil
}

// RecordObject names a record in a list of changes.
func RecordObject(name, target string) string { return "DNS record " + name + " for " + target }

// DescribeRecords converts the records for the API, with one entry for each name. The parameter required is as in
// [RecordPlan].
func DescribeRecords(c *Compiled, required map[string]string) []api.DNSRecord {
	all := []api.DNSRecord{}
	for _, r := range c.Records { // sorted by name
		if len(all) == 0 || all[len(all)-1].Name != r.Name {
			all = append(all, api.DNSRecord{NewDNSRecord: api.NewDNSRecord{Name: r.Name}, Addresses: []netip.Addr{}})
		}
		out := &all[len(all)-1]
		out.Targets = append(out.Targets, c.Text(r.Target))
		out.Addresses = append(out.Addresses, c.Addresses(r.Target)...)
		out.Problem = cmp.Or(MissingEnd(c, r.Target), out.Problem, requiredProblem(r, required))
	}
	for _, r := range all {
		slices.Sort(r.Targets) // the stored order depends on the IDs of devices
	}
	return all
}

// requiredProblem says which required names a record leaves alone, or returns "".
func requiredProblem(r model.DNSRecord, required map[string]string) string {
	if what := required[r.Name+"."]; what != "" {
		return "no effect: it is " + what
	}
	var spared []string
	for name := range required {
		if r.Name != r.Domain() && strings.HasSuffix(name, "."+r.Domain()+".") {
			spared = append(spared, strings.TrimSuffix(name, "."))
		}
	}
	if len(spared) == 0 {
		return ""
	}
	slices.Sort(spared)
	return "not for " + api.NameFew(spared) + ", which devices need to connect or to log in"
}
