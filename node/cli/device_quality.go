package cli

import (
	"fmt"
	"strconv"

	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
)

func devicePingCommand() *cli.Command {
	return derive(api.PingDevice, cli.Command{
		Name: "ping", Usage: "ping a device from its gateway, and find the largest packet that passes",
		ArgsUsage:   "NAME",
		Description: "`gatemesh device show` has the loss and the round trip that the gateway knows without sending anything.",
	}, nil, printPing)
}

func printPing(o *output, p api.Ping) error {
	text := fmt.Sprintf("%-10s %d of %d, sent by %s\n", "answered", len(p.RoundTrips), p.Sent, p.Gateway)
	if all := p.RoundTrips; len(all) > 0 {
		text += fmt.Sprintf("%-10s %s; from %s to %s\n",
			"round trip", roundTripText(all[len(all)/2]), roundTripText(all[0]), roundTripText(all[len(all)-1]))
		text += fmt.Sprintf("%-10s %d bytes; the MTU is %d\n", "largest", p.Largest, p.MTU)
	}
	if p.Finding != "" {
		text += fmt.Sprintf("%-10s %s\n%10s hint: %s\n", "problem", p.Finding, "", p.Hint)
	}
	return o.printf("%s", text)
}

// roundTripText formats milliseconds; 0 is unknown.
func roundTripText(ms float64) string {
	if ms == 0 {
		return "-"
	}
	return strconv.FormatFloat(ms, 'f', -1, 64) + " ms"
}

func lossText(l api.Line) string {
	if l.Packets == 0 {
		return "-"
	}
	return fmt.Sprintf("%.3g %%", l.Loss)
}

// bothLossesText returns the loss of the upload and of the download, with ? for one that is unknown.
func bothLossesText(q api.Quality) string {
	if q.Packets == 0 && q.DownloadLoss == nil {
		return "-"
	}
	up, down := "?", "?"
	if q.Packets > 0 {
		up = lossText(q.Line)
	}
	if q.DownloadLoss != nil {
		down = fmt.Sprintf("%.3g %%", *q.DownloadLoss)
	}
	return up + " / " + down
}

// qualityRows adds the rows of `device show` that describe a device's line.
func qualityRows(row func(name, text string), name string, q api.Quality) {
	if q.Packets == 0 {
		row("loss", "unknown for the upload: the device has just moved, or has sent too little in the last minute")
	} else {
		row("loss", fmt.Sprintf("%s of the upload: %d of %d packets in the last 30 to 60 s",
			lossText(q.Line), q.Lost, q.Packets))
	}
	if q.DownloadLoss == nil {
		row("", "unknown for the download")
	} else {
		row("", fmt.Sprintf("about %.3g %% of the download, by the pings of the last 10 minutes", *q.DownloadLoss))
	}
	if q.IsLossy() {
		row("", fmt.Sprintf("hint: `gatemesh history device/%s` shows since when, and `gatemesh device ping %[1]s` tests both directions", name))
	}
	row("round trip", roundTripText(q.RoundTrip))
	row("MTU", strconv.Itoa(q.MTU))
}
