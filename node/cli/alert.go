package cli

import (
	"cmp"
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/jedib0t/go-pretty/v6/text"
	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
)

func alertCommand() *cli.Command {
	onlyJSON := []cli.Flag{jsonFlag}
	return &cli.Command{
		Name: "alert", Usage: "see what is wrong, and have people told",
		Subcommands: []*cli.Command{
			{
				Name: "list", Aliases: []string{"ls"}, Usage: "list the alerts that fire", Action: alertList,
				Flags: []cli.Flag{&cli.BoolFlag{Name: "all", Usage: "also those that were solved in the last 30 days"}, jsonFlag},
			},
			{
				Name: "test", Usage: "send a test alert and its end from this gateway", ArgsUsage: "[RECEIVER]", Flags: onlyJSON, Action: alertTest,
				Description: "The exit status is 1 if a receiver does not take them.",
			},
			{
				Name: "silence", Usage: "send no alerts for a time", ArgsUsage: "DURATION", Action: alertSilence,
				Description: "Without flags it holds back all. What still fires at its end is sent then.\n" +
					"Example: gatemesh alert silence 2h --gateway berlin --comment 'new disk'",
				Flags: []cli.Flag{
					&cli.StringFlag{Name: "gateway", Usage: "`NAME` only the alerts of this gateway"},
					&cli.StringFlag{Name: "rule", Usage: "`NAME` only those of this rule"},
					&cli.StringFlag{Name: "category", Usage: "`NAME` only those of this category"},
					&cli.StringFlag{Name: "comment", Usage: "`TEXT` why"},
					jsonFlag,
				},
			},
			{Name: "silences", Usage: "list the silences", Flags: onlyJSON, Action: alertSilences},
			{Name: "unsilence", Usage: "end a silence", ArgsUsage: "ID", Action: withRef(func(s *api.Client, ctx context.Context, ref string) error {
				return api.RemoveSilence.Do(ctx, s, ref, nil)
			})},
			receiverCommand(),
			{Name: "rule", Usage: "see and change when a problem becomes an alert", Subcommands: []*cli.Command{
				{Name: "list", Aliases: []string{"ls"}, Usage: "list the rules", Flags: onlyJSON, Action: alertRuleList},
				{Name: "set", Usage: "change a rule", ArgsUsage: "NAME", Action: alertRuleSet, Flags: []cli.Flag{
					&cli.BoolFlag{Name: "on", Usage: "raise its alerts"},
					&cli.BoolFlag{Name: "off", Usage: "raise none, and end those that fire"},
					&cli.StringFlag{Name: "severity", Usage: "`LEVEL` warning or critical"},
					&cli.StringFlag{Name: "wait", Usage: "`DURATION` for which the problem must last"},
					&cli.StringFlag{Name: "settle", Usage: "`DURATION` for which it must be gone, if it has come three times within an hour"},
					&cli.IntFlag{Name: "threshold", Usage: "`NUMBER` in the rule's unit", DefaultText: "unchanged"},
					&cli.BoolFlag{Name: "reset", Usage: "return to the defaults"},
					jsonFlag,
				}},
			}},
		},
	}
}

func alertList(c *cli.Context) error {
	var notes []string
	list := func(s *api.Client, ctx context.Context) ([]api.ClusterAlert, error) {
		receivers, err := api.ListReceivers.Call(ctx, s, "", nil)
		if err != nil {
			return nil, err
		}
		if len(receivers) == 0 {
			notes = append(notes, "nobody is told of alerts; `gatemesh alert receiver add` changes that")
		}
		for _, r := range receivers {
			if r.Problem != "" {
				notes = append(notes, fmt.Sprintf("warning: receiver %s fails: %s", r.Name, r.Problem))
			}
		}
		return api.ListAlerts.Call(ctx, s, "", api.AlertQuery{All: c.Bool("all")})
	}
	head := table.Row{"since", "gateway", "problem", "state", "rule", "sent to", "id"}
	err := printList(c, list, head, func(a api.ClusterAlert) table.Row {
		problem := text.WrapSoft(strings.Join(append([]string{a.Text}, a.Details...), "; "), 48)
		return table.Row{localTime(a.Since), dash(a.Gateway), problem, alertState(a), a.Rule, dash(strings.Join(a.SentTo, ",")), a.ID}
	})
	if err == nil && len(notes) > 0 && !c.Bool("json") {
		fmt.Fprintln(c.App.ErrWriter, strings.Join(notes, "\n"))
	}
	return err
}

func alertState(a api.ClusterAlert) string {
	switch {
	case a.Solved != nil:
		return "solved after " + secondsText(int(a.Solved.Sub(a.Since).Seconds()))
	case a.SilencedBy != "":
		return a.Severity + ", silenced"
	case a.Cause != "":
		return a.Severity + ", consequence"
	}
	return a.Severity
}

// secondsText writes a duration without units that are zero at its end.
func secondsText(n int) string {
	s := (time.Duration(n) * time.Second).String()
	if strings.HasSuffix(s, "m0s") {
		s = strings.TrimSuffix(s, "0s")
	}
	return strings.Replace(s, "h0m", "h", 1)
}

// parseSeconds reads a duration, which may be in days.
func parseSeconds(s string) (int, error) {
	d, ok := parseSpan(s)
	if !ok || d%time.Second != 0 || d > 1<<19*time.Hour {
		return 0, usagef("%q is not a duration such as 90s, 30m, 2h or 7d", s)
	}
	return int(d / time.Second), nil
}

func alertTest(c *cli.Context) error {
	if c.NArg() > 1 {
		return usagef("unexpected argument %q", c.Args().Get(1))
	}
	return ask(c, func(s *api.Client) error {
		checks, err := api.TestReceivers.Call(c.Context, s, "", api.ReceiverTest{Receiver: c.Args().First()})
		if err != nil {
			return err
		}
		return printChecks(c, checks, "follow the hints above and run it again")
	})
}

// printResult prints the answer to a request: as JSON, or as one line.
func printResult[T any](c *cli.Context, request func(*api.Client) (T, error), line func(T) string) error {
	return ask(c, func(s *api.Client) error {
		v, err := request(s)
		if err != nil {
			return err
		}
		if c.Bool("json") {
			return printJSON(c.App.Writer, v)
		}
		_, err = fmt.Fprintln(c.App.Writer, line(v))
		return err
	})
}

func alertSilence(c *cli.Context) error {
	arg, err := oneArg(c)
	n := api.NewSilence{Rule: c.String("rule"), Category: c.String("category"), Gateway: c.String("gateway"), Comment: c.String("comment")}
	if err == nil {
		n.Seconds, err = parseSeconds(arg)
	}
	if err != nil {
		return err
	}
	return printResult(c, func(s *api.Client) (api.Silence, error) { return api.AddSilence.Call(c.Context, s, "", n) }, func(x api.Silence) string {
		return fmt.Sprintf("silenced %s until %s; `gatemesh alert unsilence %s` ends that", silenceScope(x), localTime(x.Until), x.ID)
	})
}

func silenceScope(x api.Silence) string {
	scope := cmp.Or(x.Rule, x.Category, "all") + " alerts"
	if x.Gateway != "" {
		scope += " of " + x.Gateway
	}
	return scope
}

func alertSilences(c *cli.Context) error {
	return printList(c, func(s *api.Client, ctx context.Context) ([]api.Silence, error) {
		return api.ListSilences.Call(ctx, s, "", nil)
	}, table.Row{"id", "silences", "until", "comment"}, func(x api.Silence) table.Row {
		return table.Row{x.ID, silenceScope(x), localTime(x.Until), dash(x.Comment)}
	})
}

func alertRuleList(c *cli.Context) error {
	head := table.Row{"name", "category", "severity", "wait", "threshold", "meaning"}
	return printList(c, func(s *api.Client, ctx context.Context) ([]api.AlertRule, error) {
		return api.ListAlertRules.Call(ctx, s, "", nil)
	}, head, func(r api.AlertRule) table.Row {
		return table.Row{r.Name, r.Category, ruleSeverity(r), secondsText(r.Wait), dash(ruleThreshold(r)), r.Meaning}
	})
}

func ruleSeverity(r api.AlertRule) string {
	if !r.Enabled {
		return "off"
	}
	return r.Severity
}

func ruleThreshold(r api.AlertRule) string {
	if r.Unit == "" {
		return ""
	}
	return fmt.Sprint(r.Threshold, " ", r.Unit)
}

func alertRuleChange(c *cli.Context) (change api.AlertRuleChange, err error) {
	change.Reset = c.Bool("reset")
	switch on, off := c.Bool("on"), c.Bool("off"); {
	case on && off:
		return change, usagef("--on and --off exclude each other")
	case on || off:
		change.Enabled = &on
	}
	if c.IsSet("severity") {
		change.Severity = new(c.String("severity"))
	}
	if c.IsSet("threshold") {
		change.Threshold = new(c.Int("threshold"))
	}
	for flag, field := range map[string]**int{"wait": &change.Wait, "settle": &change.Settle} {
		if c.IsSet(flag) {
			n, bad := parseSeconds(c.String(flag))
			*field, err = &n, cmp.Or(err, bad)
		}
	}
	if change == (api.AlertRuleChange{}) {
		err = usagef("nothing to change; give --on, --off, --severity, --wait, --settle, --threshold or --reset")
	}
	return change, err
}

func alertRuleSet(c *cli.Context) error {
	name, err1 := oneArg(c)
	change, err2 := alertRuleChange(c)
	if err := cmp.Or(err1, err2); err != nil {
		return err
	}
	request := func(s *api.Client) (api.AlertRule, error) {
		return api.ChangeAlertRule.Call(c.Context, s, name, change)
	}
	return printResult(c, request, func(r api.AlertRule) string {
		line := fmt.Sprintf("%s: %s, waits %s, settles in %s", r.Name, ruleSeverity(r), secondsText(r.Wait), secondsText(r.Settle))
		return strings.TrimSuffix(line+", "+ruleThreshold(r), ", ")
	})
}
