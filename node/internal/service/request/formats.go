package request

import (
	"time"
)

// TimeText returns a time as the messages of the API show it, in UTC.
func TimeText(at time.Time) string { return at.UTC().Format(time.DateTime + " MST") }

// Milliseconds returns a duration as the API's types hold it.
func Milliseconds(d time.Duration) *float64 { return new(float64(d.Microseconds()) / 1000) }
