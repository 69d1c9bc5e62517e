package devicefile

import (
	"iter"
	"slices"

	"gatemesh/cluster/model"
	"gatemesh/node/internal/rules"
)

// class has everything about a device that judgeAccess depends on.
type class struct {
	profile rules.Profile
	issued  model.FileLines

	endpoint, kind, dns, allowedIPs     string
	mtu                                 int
	allowCluster, ipv4Only, imported    bool
	hasClient, choseKeepalive, alwaysOn bool
}

func classOf(d *model.DeviceRecord, profiler *rules.Profiler) class {
	f := d.File
	var allowedIPs []byte
	for _, p := range f.AllowedIPs {
		allowedIPs = append(p.AppendTo(allowedIPs), ',')
	}
	return class{
		profile:        profiler.Of(&d.Device),
		issued:         f.Issued,
		endpoint:       f.Endpoint,
		kind:           f.Kind,
		dns:            f.DNS,
		allowedIPs:     string(allowedIPs),
		mtu:            f.MTU,
		allowCluster:   f.AllowCluster,
		ipv4Only:       f.IPv4Only,
		imported:       f.Imported,
		hasClient:      f.Client != nil,
		choseKeepalive: f.Keepalive != nil,
		alwaysOn:       d.IsAlwaysOn(),
	}
}

// A Cohort is a set of devices that differ only in their names, addresses and gateways. It is not empty. A large fleet
// has few cohorts, and they stay the same when rules or settings change.
type Cohort []*model.DeviceRecord

// Cohorts divides devices into cohorts, and keeps their order.
func Cohorts(devices []*model.DeviceRecord) (all []Cohort) {
	type key struct {
		class
		owner   string
		enabled bool
		expires int64
		earlier model.FileLines
	}
	var noRules rules.Profiler
	index := map[key]int{}
	for _, d := range devices {
		k := key{classOf(d, &noRules), d.OwnerID, d.Enabled, d.Expires.Unix(), model.FileLines{}}
		if d.File.Earlier != nil {
			k.earlier = d.File.Earlier.Issued
		}
		i, known := index[k]
		if !known {
			i = len(all)
			index[k] = i
			all = append(all, nil)
		}
		all[i] = append(all[i], d)
	}
	return all
}

// parts yields the cohorts or, if singly is true, a cohort for each of their devices.
func parts(cohorts []Cohort, singly bool) iter.Seq[Cohort] {
	if singly {
		return slices.Chunk(slices.Concat(cohorts...), 1)
	}
	return slices.Values(cohorts)
}

// isolate returns the cohorts, divided so that each of the chosen devices is a cohort of its own.
func isolate(cohorts []Cohort, isChosen func(*model.DeviceRecord) bool) (all []Cohort) {
	for _, rest := range cohorts {
		for len(rest) > 0 {
			n := slices.IndexFunc(rest, isChosen)
			if n < 0 {
				n = len(rest)
			}
			n = max(n, 1)
			all = append(all, rest[:n])
			rest = rest[n:]
		}
	}
	return all
}

// JudgeAll yields each device once, in a cohort of devices with the same result of JudgeAccess, and that result. It
// includes what a renewed file would mend if it were in use.
func (s *State) JudgeAll(cohorts []Cohort) iter.Seq2[Cohort, []Finding] {
	s.prepare()
	return func(yield func(Cohort, []Finding) bool) {
		for part := range parts(cohorts, s.cache.profiler.ReadsAddresses()) {
			d := part[0]
			findings := s.JudgeAccess(d)
			if d.File.Earlier != nil {
				findings = withEarlier(findings, s.JudgeAccess(&model.DeviceRecord{Device: d.Device, File: d.File.Earlier}))
			}
			if !yield(part, findings) {
				return
			}
		}
	}
}

// maxNamed is one more than the number of names that api.NameFew prints.
const maxNamed = 6

// Affected counts the devices that have something in common. The zero value counts none.
type Affected struct {
	Count int
	Names []string // of some of the devices
	Cause Finding  // of the first device
}

// Add counts further devices.
func (a *Affected) Add(cause Finding, cohorts ...Cohort) {
	if a.Count == 0 {
		a.Cause = cause
	}
	for _, devices := range cohorts {
		a.Count += len(devices)
		for _, d := range devices[:min(len(devices), maxNamed-len(a.Names))] {
			a.Names = append(a.Names, d.Name)
		}
	}
}
