package mesh

import "time"

const (
	// distanceWindow is how long all round trips must have been longer before a distance grows.
	distanceWindow = 30 * time.Minute
	// distanceSamples is how many round trips must be close to the lowest round trip before that counts as a distance.
	distanceSamples = 3
)

// distance estimates the round trip to a peer without the time in queues. A long line delays all packets alike, while
// load delays each packet differently. So the estimate is the lowest round trip, once other samples have confirmed it.
// The zero value has no samples.
type distance struct {
	estimate time.Duration // 0: unknown

	began    time.Time     // of the current window
	lowest   time.Duration // in the current window
	agreeing int           // samples of the current window that are close to lowest
}

// add records a round trip.
func (d *distance) add(rtt time.Duration, now time.Time) {
	if now.Sub(d.began) >= distanceWindow {
		d.adoptLowest()
		*d = distance{estimate: d.estimate, began: now, lowest: rtt}
	}
	switch jitter := max(d.lowest/8, 2*time.Millisecond); {
	case rtt < d.lowest-jitter:
		d.agreeing = 1
	case rtt <= d.lowest+jitter:
		d.agreeing++
	}
	d.lowest = min(d.lowest, rtt)
	if d.estimate == 0 {
		d.adoptLowest()
	}
	if d.estimate > rtt {
		d.estimate = max(rtt, time.Microsecond)
	}
}

// adoptLowest makes the lowest round trip of the window the estimate, if enough samples agree.
func (d *distance) adoptLowest() {
	if d.agreeing >= distanceSamples {
		d.estimate = max(d.lowest, time.Microsecond)
	}
}
