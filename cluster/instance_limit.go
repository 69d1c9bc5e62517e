package cluster

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"time"
)

// SettingMaxInstances limits how many gateways serve devices. If it is missing or empty, there is no limit.
const SettingMaxInstances = "max-instances"

// MaxInstances is the maximum of the setting.
const MaxInstances = 10_000

// ParseMaxInstances reads the setting, a decimal number from 1 to 10000. It returns a *LimitError for a number out of
// this range.
func ParseMaxInstances(value []byte) (int, error) {
	n, err := strconv.Atoi(string(value))
	if err != nil || strconv.Itoa(n) != string(value) {
		return 0, fmt.Errorf("%s %.20q: want a number", SettingMaxInstances, value)
	}
	if n < 1 || n > MaxInstances {
		return 0, &LimitError{What: SettingMaxInstances, Got: n, Min: 1, Max: MaxInstances}
	}
	return n, nil
}

// Instance describes a running member for Serving.
type Instance struct {
	Node  GatewayID
	At    time.Time // of its admission, to the millisecond
	Limit int       // max-instances as the sponsor knew it; 0: no limit
}

// Serving returns the members that may serve devices, in order of admission. A member may serve if its position is within the
// current limit or the limit at its admission (0 means no limit), so lowering the limit stops no serving gateway. If both sides
// of a partition filled the last slot, the later admission loses. The order of members does not matter; duplicates count once,
// with the earliest admission.
func Serving(members []Instance, limit int) []GatewayID {
	members = slices.Clone(members)
	slices.SortFunc(members, func(a, b Instance) int {
		return cmp.Or(a.At.Compare(b.At), bytes.Compare(a.Node[:], b.Node[:]), cmp.Compare(a.Limit, b.Limit))
	})
	seen := map[GatewayID]bool{}
	var serving []GatewayID
	for _, m := range members {
		if seen[m.Node] {
			continue
		}
		place := len(seen)
		seen[m.Node] = true
		if within(place, limit) || within(place, m.Limit) {
			serving = append(serving, m.Node)
		}
	}
	return serving
}

func within(place, limit int) bool { return limit <= 0 || place < limit }
