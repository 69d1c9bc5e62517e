package cli

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
)

const day = 24 * time.Hour

const expiresHelp = "With --expires 2030-12-31 a device works through that day, until midnight in this host's time zone.\n" +
	"90d and 12h count from now; 2030-12-31T18:00:00Z is an exact time. `gatemesh status` warns 14 days before."

// detailFlags returns --expires and the flags of those [api.Details] whose tag "command" is one of scopes.
func detailFlags(scopes ...string) []cli.Flag {
	flags := []cli.Flag{&cli.StringFlag{Name: "expires", Usage: "`WHEN` access ends: a date, a time, a duration such as 90d, or never"}}
	for _, name := range slices.Sorted(maps.Keys(api.DetailFields)) {
		if tag := api.DetailFields[name].Tag; slices.Contains(scopes, tag.Get("command")) {
			flags = append(flags, &cli.StringFlag{Name: name, Usage: "`" + tag.Get("value") + "` " + tag.Get("help")})
		}
	}
	return flags
}

var (
	tagFlag     = &cli.StringSliceFlag{Name: "tag", Usage: "`TAG` tag to add, for use in rules and policies; separate several with commas"}
	untagFlag   = &cli.StringSliceFlag{Name: "untag", Usage: "`TAG` tag to remove"}
	noOwnerFlag = &cli.BoolFlag{Name: "no-owner", Usage: "detach the device from the person who added it, so that it is not disabled with them"}
)

func deviceSetCommand() *cli.Command {
	return &cli.Command{
		Name: "set", Usage: "change the tags, expiry, note or other details of devices", ArgsUsage: "NAME...",
		Description: expiresHelp + "\nAn expired device that is renewed connects again with its existing configuration.\n" +
			"To change that configuration, such as DNS and MTU, use `gatemesh device file`.",
		Flags:  slices.Concat([]cli.Flag{namesFlag, tagFlag, untagFlag, networksFlag}, detailFlags("add", "set"), []cli.Flag{noOwnerFlag, lockOutFlag}),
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
		change.Owner = new("")
	}
	if change.Networks, err = parseNetworks(c, len(devices)); err != nil {
		return err
	}
	if len(change.Texts())+len(change.Tag)+len(change.Untag) == 0 && change.Networks == nil {
		return usagef("nothing to change: give a flag such as --expires or --note")
	}
	for _, d := range devices {
		change.Devices = append(change.Devices, d.Name)
	}
	err = ask(c, func(s *api.Client) error {
		err := api.SetDetails.Do(c.Context, s, "", change)
		if err == nil && change.Networks != nil {
			warnOfOldRoutes(c, s)
		}
		return err
	})
	if err != nil {
		return err
	}
	printExpiry(c, change.Details)
	return nil
}

// parseDetails returns the details whose flags were given.
func parseDetails(c *cli.Context) (api.Details, error) {
	texts := map[string]string{}
	for name := range api.DetailFields {
		if c.IsSet(name) {
			texts[name] = c.String(name)
		}
	}
	if text, ok := texts["expires"]; ok {
		at, err := parseExpiry(text, time.Now())
		if err != nil {
			return api.Details{}, usagef("--expires %.40q: %v", text, err)
		}
		texts["expires"] = at
	}
	details, err := api.DetailsOf(texts)
	if err != nil {
		return details, usagef("%v", err)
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

// fixedExpiry converts a date to the end of that day in RFC 3339, and "never" to "". It returns other text unchanged.
func fixedExpiry(text string, zone *time.Location) string {
	if text == "never" {
		return ""
	}
	d, err := time.Parse(time.DateOnly, text)
	if err != nil {
		return text
	}
	end := time.Date(d.Year(), d.Month(), d.Day()+1, 0, 0, 0, 0, zone)
	if end.Day() == d.Day() { // daylight saving time skips this midnight
		_, end = end.ZoneBounds()
	}
	return end.Format(time.RFC3339)
}

// printExpiry prints the time that --expires resolved to.
func printExpiry(c *cli.Context, details api.Details) {
	if at, err := time.Parse(time.RFC3339, details.Texts()["expires"]); err == nil {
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
