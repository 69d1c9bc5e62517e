package configfile

import (
	"slices"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/node/api"
)

// The command line reads a date as the midnight that ends it, in the time zone of its own machine. The expiry is part of
// a rule's ID, so one entry of a file is a different rule in each zone. What was done by hand to one of these rules must
// hold for all of them.

// The offsets of time zones from UTC.
const (
	westernmostZone = -12 * time.Hour
	easternmostZone = 14 * time.Hour
	zoneStep        = 15 * time.Minute
)

// midnightOf returns the midnight for which an expiry stands, as a time in UTC with the same date. ok is false unless the
// expiry begins a day in the zone in which it is written.
func midnightOf(expires string) (_ time.Time, ok bool) {
	at, err := time.Parse(time.RFC3339, expires)
	if err != nil {
		return time.Time{}, false
	}

	// Where daylight saving time skips a midnight, the day begins at one o'clock.
	if hour, minute, second := at.Clock(); hour > 1 || minute != 0 || second != 0 {
		return time.Time{}, false
	}
	return time.Date(at.Year(), at.Month(), at.Day(), 0, 0, 0, 0, time.UTC), true
}

// idsInAllZones returns the IDs that the rule r, made from the entry w, has in any time zone.
func idsInAllZones(r model.Rule, w api.ConfigRule) []string {
	ids := []string{r.ID}
	midnight, isDate := midnightOf(w.Expires)
	if !isDate {
		return ids
	}

	for offset := westernmostZone; offset <= easternmostZone; offset += zoneStep {
		r.Expires = midnight.Add(-offset)
		ids = append(ids, r.WithEnds(r.From, r.To).ID)
	}
	return ids
}

// expiresElsewhere reports whether an entry's date is over here, but not yet in all time zones.
func expiresElsewhere(w api.ConfigRule, now time.Time) bool {
	midnight, isDate := midnightOf(w.Expires)
	return isDate && hasExpired(w, now) && now.Before(midnight.Add(-westernmostZone))
}

// predecessor returns the cluster's rule whose state an entry continues, or the zero Rule. That is the entry's own rule,
// which has the first of the IDs, or else a disabled rule that the entry has made in another time zone.
func predecessor(ids []string, have map[string]model.Rule) model.Rule {
	if own, exists := have[ids[0]]; exists {
		return own
	}

	if i := slices.IndexFunc(ids, func(id string) bool { return have[id].Disabled }); i >= 0 {
		return have[ids[i]]
	}
	return model.Rule{}
}
