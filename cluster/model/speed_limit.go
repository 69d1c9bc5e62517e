package model

import (
	"fmt"
	"math"
	"regexp"
	"strconv"
	"strings"

	"gatemesh/internal/fault"
)

// Settings that limit the speed of each device with a tag; see ParseTagLimits.
const (
	SettingDownloadLimits = "download-limits"
	SettingUploadLimits   = "upload-limits"
)

// maxTagLimits limits the entries of SettingDownloadLimits and SettingUploadLimits.
const maxTagLimits = 256

// Speed is a rate in bits per second. As a limit, 0 means none.
type Speed uint64

const minSpeed, maxSpeed = 100e3, 100e9

// speedText has no "B", which would mean bytes.
var speedText = regexp.MustCompile(`^(\d{1,9}(?:\.\d{1,6})?) ?([kKmMgG])(?:b/s|bit/s|bit|bps)?$`)

// ParseSpeed reads a speed such as "500k", "2.5M" or "20Mb/s", rounded to kilobits. "none" is 0.
func ParseSpeed(s string) (Speed, error) {
	if s == "none" {
		return 0, nil
	}
	if m := speedText.FindStringSubmatch(s); m != nil {
		n, _ := strconv.ParseFloat(m[1], 64) // the pattern admits only numbers
		kilobits := math.Round(n * math.Pow(1000, float64(strings.Index("kmg", strings.ToLower(m[2])))))
		if bits := kilobits * 1000; bits >= minSpeed && bits <= maxSpeed {
			return Speed(bits), nil
		}
	}
	return 0, fault.Errorf(fault.Invalid,
		"write a speed such as 500k or 20M, or none; 1 MB/s is 8M",
		"want bits per second from 100k to 100G")
}

// String returns a text that ParseSpeed reads, such as "2.5Mb/s"; "" for 0.
func (s Speed) String() string {
	unit, size := "k", 1e3
	switch {
	case s == 0:
		return ""
	case s >= 1e9:
		unit, size = "G", 1e9
	case s >= 1e6:
		unit, size = "M", 1e6
	}
	return strconv.FormatFloat(float64(s)/size, 'f', -1, 64) + unit + "b/s"
}

// speedDetail returns the detail for the Speed that field points to.
func speedDetail(field func(*Details) *Speed) detail {
	return detail{
		text:  func(d Details) string { return field(&d).String() },
		parse: func(d *Details, s string) (err error) { *field(d), err = ParseSpeed(s); return err },
	}
}

// TagLimits maps a tag to the speed limit of each device with that tag.
type TagLimits map[string]Speed

// ParseTagLimits reads a list such as "guest=20M, till=2M". With an error it also returns the valid entries.
func ParseTagLimits(s string) (all TagLimits, err error) {
	all = TagLimits{}
	for _, entry := range SplitList(s) {
		tag, text, _ := strings.Cut(entry, "=")
		switch speed, _ := ParseSpeed(text); {
		case speed == 0:
			err = fmt.Errorf("%.80q is not TAG=SPEED with bits per second from 100k to 100G, such as guest=20M", entry)
		case CheckTag(tag) != nil:
			err = CheckTag(tag)
		case all[tag] != 0:
			err = fmt.Errorf("the tag %s is listed twice", tag)
		default:
			all[tag] = speed
		}
	}
	return all, err
}

// tagLimitEntries returns the entries of a valid list of TagLimits.
func tagLimitEntries(s string) ([]string, error) {
	_, err := ParseTagLimits(s)
	return SplitList(s), err
}

// SpeedLimit is the limit that applies to one direction of a device.
type SpeedLimit struct {
	Speed Speed
	Tag   string // the tag that sets the limit; "": the device's own limit
}

// Lowest returns the lowest of a device's own limit and the limits of its tags.
func (all TagLimits) Lowest(own Speed, tags Tags) SpeedLimit {
	limit := SpeedLimit{Speed: own}
	if len(all) == 0 {
		return limit
	}
	for tag := range strings.SplitSeq(string(tags), ",") {
		if s := all[tag]; s != 0 && (limit.Speed == 0 || s < limit.Speed) {
			limit = SpeedLimit{s, tag}
		}
	}
	return limit
}
