package redundancy

import (
	"cmp"
	"fmt"
	"slices"
)

// A cause is one reason why the cluster cannot lose a gateway. The assessment describes only the worst failure, but each
// cause gets its own alert.
type cause struct{ because, hint string }

// Subjects of causes, besides the subjects of needs and the values of [DeviceClass].
const (
	causeRedundancy   = "redundancy" // only one host accepts devices
	causeCapacity     = "capacity"
	causeBranch       = "branch " // followed by the name
	causeMoreBranches = "further branches"
)

// causes returns the causes by subject. A subject stays the same when devices come, go or move. If only one host
// accepts devices, that is the only cause, because most other causes follow from it.
func (m situation) causes() map[string]cause {
	found := map[string]cause{}
	healthy := slices.Clone(m.hosts)
	for i := range healthy {
		healthy[i].defect.Gateway = ""
	}
	for _, hosts := range [][]host{m.hosts, healthy} { // a defect would hide a lack of capacity
		for i := range hosts {
			d := situation{hosts: hosts}.without(i)
			if d.cause == causeRedundancy {
				return map[string]cause{d.cause: {d.because, d.hint}}
			}
			if d.cause != "" {
				found[d.cause] = cause{d.because, d.hint}
			}
		}
	}
	bySubject := map[string][]need{}
	for _, n := range m.needs {
		subject := fmt.Sprintf("%.90s", n.causeSubject()) // the table of problems cuts longer ones
		bySubject[subject] = append(bySubject[subject], n)
	}
	for subject, needs := range bySubject {
		if slices.ContainsFunc(needs, m.endangers) {
			v := assess(situation{hosts: healthy, needs: needs})
			found[subject] = cause{v.because, v.hint}
		}
	}
	return found
}

func (n need) causeSubject() string {
	if n.class == Branches {
		return causeBranch + n.names[0]
	}
	return cmp.Or(n.subject, n.class.String())
}

// endangers reports whether a need has failed, or would fail with one host.
func (m situation) endangers(n need) bool {
	return len(n.providers) == 0 || slices.ContainsFunc(m.hosts, n.failsWithout)
}
