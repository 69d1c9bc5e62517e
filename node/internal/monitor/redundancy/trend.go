package redundancy

import (
	"cmp"
	"maps"
	"slices"
	"strings"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/internal/problem"
	"gatemesh/node/internal/session"
)

const (
	// SamplePeriod is the time between two samples of a [Trend]. It is long because a sample reads every session.
	SamplePeriod = time.Minute
	// tolerance is how long the assessment may be no without a problem. After a reconnect burst, devices need up to 90 s
	// to reach their backup peers.
	tolerance = 5 * time.Minute
	// maxTolerance replaces tolerance while gateways keep restarting or joining.
	maxTolerance = time.Hour
	// maxBranches is the number of branches with a problem of their own. More would leave no room for other causes in
	// the table of problems.
	maxBranches = 4
)

// Trend summarizes the samples of the assessment. The zero value has no sample.
type Trend struct {
	Sampled    bool
	CanLoseOne bool // as of the last sample

	living []session.Gateway
	causes map[string]causeTrend // by subject
	// partial means that the last sample may have missed causes: a member was absent, the assessment was unknown, or only
	// one host accepted devices.
	partial bool
}

// causeTrend counts the samples that had a cause.
type causeTrend struct {
	cause
	steady int // consecutive samples, while all members ran without a restart
	total  int // across restarts of other gateways
}

func (c causeTrend) lasts() bool {
	return time.Duration(c.steady-1)*SamplePeriod >= tolerance || time.Duration(c.total-1)*SamplePeriod >= maxTolerance
}

// Next returns the trend after another sample. A restart or a join begins a new count, so a rolling update may take an
// hour. Samples with an absent member or an unknown assessment do not count, because both are problems already.
func (t Trend) Next(c Cluster) Trend {
	m := c.situation()
	v := assess(m)
	next := Trend{Sampled: true, CanLoseOne: v.yes, living: c.Living, causes: map[string]causeTrend{}}
	if v.yes {
		return next
	}
	var found map[string]cause
	if !v.unknown && len(c.Absent) == 0 {
		found = m.causes()
	}
	if _, oneHost := found[causeRedundancy]; oneHost || found == nil {
		next.partial = true
		for subject, was := range t.causes {
			was.steady = 0
			next.causes[subject] = was
		}
	}
	restarted := !slices.EqualFunc(t.living, c.Living, sameProcess)
	for subject, is := range found {
		was := t.causes[subject]
		if restarted {
			was.steady = 0
		}
		next.causes[subject] = causeTrend{is, was.steady + 1, was.total + 1}
	}
	return next
}

func sameProcess(a, b session.Gateway) bool { return a.Node == b.Node && a.Run == b.Run }

// Check returns a [problem.FailoverUnsafe] for each cause that has lasted five minutes. firing lists the subjects whose
// alerts fire. Their problems end only when a sample shows that the cause is gone, so that a restart resolves no alert.
// They come first, because the table of problems lists only the first problems of a kind.
func (t Trend) Check(firing []string) (all []api.Check) {
	subjects := slices.Clone(firing)
	causes := t.foldBranches(firing)
	for _, subject := range slices.Sorted(maps.Keys(causes)) {
		if causes[subject].lasts() && !slices.Contains(firing, subject) {
			subjects = append(subjects, subject)
		}
	}
	for _, subject := range subjects {
		if c, found := causes[subject]; found {
			all = append(all, problem.FailoverUnsafe.About(subject,
				"a single gateway failure can cause an outage, because "+c.because, c.hint))
		} else if !t.Sampled || t.partial {
			all = append(all, problem.FailoverUnsafe.About(subject,
				"a single gateway failure could cause an outage at the last assessment ("+subject+")",
				"run `gatemesh status` for the present state"))
		}
	}
	return all
}

// foldBranches returns the causes, with the oldest of the branches beyond maxBranches standing for all of them. A
// branch whose alert fires keeps its subject.
func (t Trend) foldBranches(firing []string) map[string]causeTrend {
	var waiting []string
	room := maxBranches
	for subject := range t.causes {
		switch {
		case !strings.HasPrefix(subject, causeBranch):
		case slices.Contains(firing, subject):
			room = max(0, room-1)
		default:
			waiting = append(waiting, subject)
		}
	}
	if len(waiting) <= room {
		return t.causes
	}
	slices.SortFunc(waiting, func(a, b string) int {
		return cmp.Or(t.causes[b].total-t.causes[a].total, cmp.Compare(a, b))
	})
	causes := maps.Clone(t.causes)
	causes[causeMoreBranches] = causes[waiting[room]]
	for _, subject := range waiting[room:] {
		delete(causes, subject)
	}
	return causes
}
