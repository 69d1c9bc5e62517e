package cli

import (
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
)

const day = 24 * time.Hour

const expiresHelp = "With --expires 2030-12-31 a device works through that day, until midnight in this host's time zone.\n" +
	"90d and 12h count from now; 2030-12-31T18:00:00Z is that moment. `gatemesh status` warns 14 days before."

// detailFlags are named as the keys of [api.ConfigDevice.Details].
var detailFlags = []cli.Flag{
	&cli.StringFlag{Name: "expires", Usage: "`WHEN` access ends: a date, a time, a span such as 90d, or never"},
	&cli.StringFlag{Name: "note", Usage: "`TEXT` one line for administrators, such as the owner"},
}

// callFlags are the details that only `device set` takes: beside `device add` they would pass for lines of the file.
var callFlags = []cli.Flag{
	&cli.StringFlag{Name: "keepalive", Usage: "`SECONDS` of silence after which its gateway sends the device a keepalive; 0: never"},
	&cli.StringFlag{Name: "call-at", Usage: "`HOST:PORT` at which the device is called while it is not connected; '': nowhere"},
}

var (
	tagFlag     = &cli.StringSliceFlag{Name: "tag", Usage: "`TAG` by which rules and policies select the device; several with commas"}
	untagFlag   = &cli.StringSliceFlag{Name: "untag", Usage: "`TAG` to take away"}
	noOwnerFlag = &cli.BoolFlag{Name: "no-owner", Usage: "detach the device from the person who has added it, so that it does not end with them"}
)

func deviceSetCommand() *cli.Command {
	return &cli.Command{
		Name: "set", Usage: "change the tags, expiry, note or other details of devices", ArgsUsage: "NAME...",
		Description: expiresHelp + "\nAn expired device that is renewed connects again with the file that it has.\n" +
			"What is in that file, such as DNS and MTU, is changed by `gatemesh device file`.",
		Flags:  slices.Concat([]cli.Flag{namesFlag, tagFlag, untagFlag, networksFlag}, detailFlags, callFlags, []cli.Flag{noOwnerFlag, lockOutFlag}),
		Action: deviceSet,
	}
}

func deviceSet(c *cli.Context) error {
	devices, err := namedDevices(c)
	if err != nil {
		return err
	}
	change := api.DetailChange{Tag: c.StringSlice("tag"), Untag: c.StringSlice("untag"), Force: c.Bool("force")}
	if change.Details, err = parseDetails(c); err != nil {
		return err
	}
	if c.Bool(noOwnerFlag.Name) {
		change.Details["owner"] = ""
	}
	if change.Networks, err = parseNetworks(c, len(devices)); err != nil {
		return err
	}
	if len(change.Details)+len(change.Tag)+len(change.Untag) == 0 && change.Networks == nil {
		return usagef("nothing to change: give a flag such as --expires or --note")
	}
	for _, d := range devices {
		change.Devices = append(change.Devices, d.Name)
	}
	err = ask(c, func(s *api.Client) error {
		err := api.SetDetails.Do(c.Context, s, "", change)
		if err == nil && change.Networks != nil {
			tellOfOldRoutes(c, s)
		}
		return err
	})
	if err != nil {
		return err
	}
	tellExpiry(c, change.Details)
	return nil
}

// parseDetails returns those of detailFlags and callFlags that were given.
func parseDetails(c *cli.Context) (map[string]string, error) {
	details := map[string]string{}
	for _, f := range slices.Concat(detailFlags, callFlags) {
		if name := f.Names()[0]; c.IsSet(name) {
			details[name] = c.String(name)
		}
	}
	if text, ok := details["expires"]; ok {
		at, err := parseExpiry(text, time.Now())
		if err != nil {
			return nil, usagef("--expires %.40q: %v", text, err)
		}
		details["expires"] = at
	}
	return details, nil
}

// parseExpiry reads the flag --expires. It returns a time after now in RFC 3339, or "" for never.
func parseExpiry(text string, now time.Time) (string, error) {
	if text == "never" {
		return "", nil
	}
	at, err := time.Parse(time.RFC3339, fixedExpiry(text, now.Location()))
	if n, e := strconv.ParseUint(strings.TrimSuffix(text, "d"), 10, 16); e == nil && strings.HasSuffix(text, "d") {
		at, err = now.Add(time.Duration(n)*day), nil
	} else if span, e := time.ParseDuration(text); e == nil && strings.ContainsAny(text, "hs") { // 6m may mean months
		at, err = now.Add(span), nil
	}
	switch {
	case err != nil:
		return "", errors.New("write it like 2030-12-31, 2030-12-31T18:00:00Z, 90d, 12h or never")
	case !at.After(now):
		return "", errors.New("that has passed; `gatemesh device disable` ends access now")
	}
	return at.UTC().Format(time.RFC3339), nil
}

// fixedExpiry turns a date into the end of that day in RFC 3339, and "never" into "". Other text stays.
func fixedExpiry(text string, zone *time.Location) string {
	if text == "never" {
		return ""
	}
	d, err := time.Parse(time.DateOnly, text)
	if err != nil {
		return text
	}
	end := time.Date(d.Year(), d.Month(), d.Day()+1, 0, 0, 0, 0, zone)
	if end.Day() == d.Day() { // summer time skips this midnight
		_, end = end.ZoneBounds()
	}
	return end.Format(time.RFC3339)
}

// tellExpiry says how --expires was understood.
func tellExpiry(c *cli.Context, details map[string]string) {
	if at, err := time.Parse(time.RFC3339, details["expires"]); err == nil {
		fmt.Fprintf(c.App.ErrWriter, "Access ends at %s.\n", api.ExpiryText(at))
	}
}

// expiryText is the expiry of a device in `device list` and `device show`.
func expiryText(d api.Device) string {
	if d.Expires == nil {
		return "never"
	}
	return api.ExpiryText(*d.Expires)
}

func renewalHint(d api.Device) string {
	return fmt.Sprintf("hint: renew it with `gatemesh device set %s --expires 90d`", d.Name)
}
