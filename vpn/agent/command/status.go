package command

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"
	"text/tabwriter"

	"github.com/urfave/cli/v2"

	"gatemesh/vpn/agent"
)

// ErrNotConnected makes `status` exit with status 1. It is not printed, because the command has already printed the reason.
var ErrNotConnected = errors.New("not connected")

func status(c *cli.Context) error {
	if c.NArg() > 0 {
		return usagef("unexpected argument %q", c.Args().First())
	}
	dir, err := stateDir(c)
	if err != nil {
		return err
	}
	s, err := agent.ReadStatus(c.Context, dir)
	if err != nil {
		return err
	}
	if c.Bool("json") {
		encoder := json.NewEncoder(c.App.Writer)
		encoder.SetIndent("", "  ")
		err = encoder.Encode(s)
	} else {
		err = printStatus(c.App.Writer, s)
	}
	if err == nil && s.State != agent.Connected {
		return ErrNotConnected
	}
	return err
}

func printStatus(w io.Writer, s agent.Status) error {
	var gateway, roundTrip string
	if s.Endpoint != "" {
		gateway, roundTrip = fmt.Sprintf("%s, via %v", s.Gateway, s.Endpoint), fmt.Sprintf("%.1f ms", s.RoundTripMS)
	}
	table := tabwriter.NewWriter(w, 0, 0, 2, ' ', 0)
	for _, row := range [][2]string{
		{"State", s.State},
		{"Reason", s.Reason},
		{"Warning", s.Warning},
		{"Device", s.Device},
		{"Gateway", gateway},
		{"Transport", s.Transport},
		{"Round trip", roundTrip},
		{"Interface", s.Interface},
		{"Proxy", s.Proxy},
		{"MTU", strconv.Itoa(s.MTU)},
		{"Addresses", join(s.Addresses)},
		{"Routes", join(s.Routes)},
		{"DNS", join(s.DNS)},
		{"Preferred", s.Preferred},
	} {
		if row[1] != "" {
			fmt.Fprintf(table, "%s:\t%s\n", row[0], escape(row[1]))
		}
	}
	fmt.Fprint(table, "\nGATEWAY\tENDPOINT\tROLE\n")
	for _, g := range s.Gateways {
		var roles []string
		if g.Default {
			roles = append(roles, "default")
		}
		if g.Backup {
			roles = append(roles, "backup")
		}
		fmt.Fprintf(table, "%s\t%s\t%s\n", escape(g.Name), escape(g.Endpoint), cmp.Or(strings.Join(roles, ", "), "-"))
	}
	return table.Flush()
}

func join[T fmt.Stringer](values []T) string {
	texts := make([]string, len(values))
	for i, v := range values {
		texts[i] = v.String()
	}
	return strings.Join(texts, ", ")
}

// escape escapes control characters, so that text from a gateway cannot control the terminal.
func escape(s string) string {
	quoted := strconv.Quote(s)
	return strings.ReplaceAll(quoted[1:len(quoted)-1], `\"`, `"`)
}
