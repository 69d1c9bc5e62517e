package cli

import (
	"cmp"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/jedib0t/go-pretty/v6/text"
	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
)

func alertCommand() *cli.Command {
	return &cli.Command{
		Name: "alert", Usage: "list alerts and configure notifications",
		Subcommands: []*cli.Command{
			derive(api.ListAlerts, cli.Command{
				Name: "list", Usage: "list firing alerts",
			}, nil, printAlerts),
			derive(api.TestReceivers, cli.Command{
				Name: "test", Usage: "send a test alert and its resolution from this gateway", ArgsUsage: "[RECEIVER]",
				Description: "The exit status is 1 if delivery to a receiver fails.",
			}, nil, func(o *output, checks []api.Check) error {
				if err := o.printf("%s", checksText(checks)); err != nil {
					return err
				}
				return failedChecks(checks, "follow the hints above and run it again")
			}),
			derive(api.AddSilence, cli.Command{
				Name: "silence", Usage: "suppress notifications for a time", ArgsUsage: "DURATION",
				Description: "Without flags, all alerts are silenced. Alerts that are still firing when the silence expires are sent then.\n" +
					"Example: gatemesh alert silence 2h --gateway berlin --comment 'new disk'",
			}, nil, printSilence),
			derive(api.ListSilences, cli.Command{Name: "silences", Usage: "list the silences"}, nil, silenceTable),
			derive(api.RemoveSilence, cli.Command{Name: "unsilence", Usage: "end a silence", ArgsUsage: "ID"}, nil,
				nil),
			receiverCommand(),
			{
				Name: "rule", Usage: "show and change the rules that turn problems into alerts",
				Subcommands: []*cli.Command{
					derive(api.ListAlertRules, cli.Command{
						Name:  "list",
						Usage: "list the rules that differ from their defaults",
						Flags: []cli.Flag{&cli.BoolFlag{Name: "all", Usage: "also list the unchanged rules"}},
					}, nil, printAlertRules),
					derive(api.ChangeAlertRule, cli.Command{
						Name: "set", Usage: "change a rule", ArgsUsage: "NAME",
						Flags: []cli.Flag{
							&cli.BoolFlag{Name: "on", Usage: "enable the rule"},
							&cli.BoolFlag{Name: "off", Usage: "disable the rule and resolve its firing alerts"},
						},
					}, readOnOff, printAlertRule),
				},
			},
		},
	}
}

func printAlerts(o *output, alerts []api.ClusterAlert) error {
	receivers, err := api.ListReceivers.Call(o.ctx(), o.client, "", nil)
	if err != nil {
		return err
	}
	head := table.Row{"since", "gateway", "problem", "state", "rule", "sent to", "id"}
	err = asTable("No alerts.", head, func(a api.ClusterAlert) table.Row {
		problem := text.WrapSoft(strings.Join(append([]string{a.Text}, a.Details...), "; "), 48)
		return table.Row{
			localTime(a.Since), dash(a.Gateway), problem, alertState(a), a.Rule, dash(strings.Join(a.SentTo, ",")),
			a.ID,
		}
	})(o, alerts)
	if len(receivers) == 0 {
		o.notef("no alert receivers are configured; add one with `gatemesh alert receiver add`\n")
	}
	for _, r := range receivers {
		if r.Problem != "" {
			o.notef("warning: receiver %s fails: %s\n", r.Name, r.Problem)
		}
	}
	return err
}

func alertState(a api.ClusterAlert) string {
	switch {
	case a.Resolved != nil:
		return "resolved after " + secondsText(int(a.Resolved.Sub(a.Since).Seconds()))
	case a.SilencedBy != "":
		return a.Severity + ", silenced"
	case a.Cause != "":
		return a.Severity + ", consequence"
	}
	return a.Severity
}

// secondsText formats n seconds as a duration, omitting trailing zero units.
func secondsText(n int) string {
	s := (time.Duration(n) * time.Second).String()
	if strings.HasSuffix(s, "m0s") {
		s = strings.TrimSuffix(s, "0s")
	}
	return strings.Replace(s, "h0m", "h", 1)
}

// parseSeconds parses a duration, which may be in days, and returns it in seconds.
func parseSeconds(s string) (int, error) {
	d, ok := rpc.ParseSpan(s)
	if !ok || d%time.Second != 0 || d > 1<<19*time.Hour {
		return 0, usagef("%q is not a duration such as 90s, 30m, 2h or 7d", s)
	}
	return int(d / time.Second), nil
}

func printSilence(o *output, x api.Silence) error {
	return o.printf("silenced %s until %s; `gatemesh alert unsilence %s` ends the silence\n",
		silenceScope(x), localTime(x.Until), x.ID)
}

func silenceScope(x api.Silence) string {
	scope := cmp.Or(x.Rule, x.Category, "all") + " alerts"
	if x.Gateway != "" {
		scope += " of " + x.Gateway
	}
	return scope
}

var silenceTable = asTable("No silences.", table.Row{"id", "silences", "until", "comment"},
	func(x api.Silence) table.Row {
		return table.Row{x.ID, silenceScope(x), localTime(x.Until), dash(x.Comment)}
	})

func printAlertRules(o *output, all []api.AlertRule) error {
	if o.Bool("all") {
		return alertRuleTable(o, all)
	}
	changed := slices.DeleteFunc(slices.Clone(all), func(r api.AlertRule) bool { return !r.Changed })
	o.asJSON(changed)
	err := alertRuleTable(o, changed)
	o.notef("--all lists all %d rules.\n", len(all))
	return err
}

var alertRuleTable = asTable("No alert rule differs from its defaults.",
	table.Row{"name", "category", "severity", "wait", "threshold", "meaning"},
	func(r api.AlertRule) table.Row {
		return table.Row{r.Name, r.Category, ruleSeverity(r), secondsText(r.Wait), dash(ruleThreshold(r)), r.Meaning}
	})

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

func readOnOff(c *cli.Context, change *api.AlertRuleChange) error {
	switch on, off := c.Bool("on"), c.Bool("off"); {
	case on && off:
		return usagef("--on and --off exclude each other")
	case on || off:
		change.Enabled = &on
	}
	return nil
}

func printAlertRule(o *output, r api.AlertRule) error {
	line := fmt.Sprintf("%s: %s, waits %s, settles in %s",
		r.Name, ruleSeverity(r), secondsText(r.Wait), secondsText(r.Settle))
	return o.printf("%s\n", strings.TrimSuffix(line+", "+ruleThreshold(r), ", "))
}

var (
	receiverURL    = secret{what: "URL", flag: "url", env: "GATEMESH_RECEIVER_URL"}
	receiverSecret = secret{what: "secret", flag: "secret", env: "GATEMESH_RECEIVER_SECRET"}
	receiverKey    = secret{what: "private key", flag: "key", optional: true, multiline: true}
)

func receiverCommand() *cli.Command {
	return &cli.Command{Name: "receiver", Usage: "manage the receivers of alerts", Subcommands: []*cli.Command{
		derive(api.AddReceiver, cli.Command{
			Name: "add", Usage: "add a receiver", ArgsUsage: "NAME KIND",
			Description: "KIND is one of " + strings.Join(api.ReceiverKinds, ", ") + ".\n" +
				"The URL for email is smtp:// (STARTTLS), smtps:// or smtp+plain://HOST[:PORT]; for syslog udp://, tcp:// or tls://HOST[:PORT].\n" +
				"The URL of a webhook or chat is a secret: it is read from a file, from GATEMESH_RECEIVER_URL or from a prompt.\n" +
				"Example: gatemesh alert receiver add ops email --url smtp://mail.example.org --from vpn@example.org --to ops@example.org",
			Flags: []cli.Flag{
				receiverSecret.newFlag("password, API key or bearer token of the receiver"),
				&cli.StringFlag{
					Name:        "categories",
					Usage:       "`NAMES` categories to send, any of " + strings.Join(api.AlertCategories, ", "),
					DefaultText: "all",
				},
			},
		}, readReceiver, func(o *output, r api.Receiver) error {
			return o.printf("added receiver %s: %s at %s; try it with `gatemesh alert test %[1]s`\n",
				r.Name, r.Kind, r.Server)
		}),
		derive(api.ListReceivers, cli.Command{Name: "list", Usage: "list the receivers, without secrets"}, nil,
			receiverTable),
		derive(api.RemoveReceiver, cli.Command{
			Name: "remove", Usage: "remove a receiver", ArgsUsage: "NAME",
		}, nil, nil),
	}}
}

// readReceiver completes r from the flags, replacing file paths with the files' contents.
func readReceiver(c *cli.Context, r *api.NewReceiver) error {
	r.Categories = commaFields(c.String("categories"))
	err := readReceiverSecrets(c, r)
	for _, field := range []*string{&r.CA, &r.Certificate} {
		if err == nil && *field != "" {
			*field, err = readSecretFile(*field)
		}
	}
	return err
}

// readReceiverSecrets reads only the secrets that this kind of receiver needs. The gateway rejects unknown kinds.
func readReceiverSecrets(c *cli.Context, r *api.NewReceiver) (err error) {
	isSecret := slices.Contains([]string{api.ToWebhook, api.ToSlack, api.ToTeams, api.ToDiscord, api.ToNtfy}, r.Kind)
	if isSecret || strings.HasPrefix(r.URL, fileReference) || (r.URL == "" && os.Getenv(receiverURL.env) != "") {
		if r.URL, err = receiverURL.read(c); err != nil {
			return err
		}
	}
	if r.Key, err = receiverKey.read(c); err != nil {
		return err
	}
	needed := r.User != "" || r.Kind == api.ToPagerDuty || r.Kind == api.ToOpsgenie
	r.Secret, err = receiverSecret.unlessKept(!needed).read(c)
	return err
}

var receiverTable = asTable("No receivers.",
	table.Row{"name", "kind", "server", "to", "categories", "severity", "problem"},
	func(r api.Receiver) table.Row {
		categories := cmp.Or(strings.Join(r.Categories, ","), "all")
		return table.Row{
			r.Name, dash(r.Kind), dash(r.Server), dash(strings.Join(r.To, ",")), categories, dash(r.Severity),
			dash(r.Problem),
		}
	})
