package cli

import (
	"cmp"
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
)

var (
	receiverURL    = secret{what: "URL", env: []string{"GATEMESH_RECEIVER_URL"}, hint: "use --url file:PATH or GATEMESH_RECEIVER_URL"}
	receiverSecret = secret{what: "secret", env: []string{"GATEMESH_RECEIVER_SECRET"}, hint: "use --secret file:PATH or GATEMESH_RECEIVER_SECRET"}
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
				&cli.StringFlag{Name: "secret", Usage: "`file:PATH` password, key or token; " + fmt.Sprintf(fromEnvOrAsked, receiverSecret.env[0])},
				&cli.StringFlag{Name: "categories", Usage: "`NAMES` categories to send, any of " + strings.Join(api.AlertCategories, ", "), DefaultText: "all"},
			},
		}, readReceiver, func(o *output, r api.Receiver) error {
			return o.printf("added receiver %s: %s at %s; try it with `gatemesh alert test %[1]s`\n", r.Name, r.Kind, r.Server)
		}),
		derive(api.ListReceivers, cli.Command{Name: "list", Usage: "list the receivers, without secrets"}, nil, receiverTable),
		derive(api.RemoveReceiver, cli.Command{Name: "remove", Aliases: removeAliases, Usage: "remove a receiver", ArgsUsage: "NAME"}, nil, nil),
	}}
}

// readReceiver completes r from the flags, replacing file paths with the files' contents.
func readReceiver(c *cli.Context, r *api.NewReceiver) error {
	r.Categories = commaFields(c.String("categories"))
	err := readReceiverSecrets(c, r)
	for _, field := range []*string{&r.CA, &r.Certificate, &r.Key} {
		if err == nil && *field != "" {
			*field, err = readSecretFile(*field)
		}
	}
	return err
}

// readReceiverSecrets reads only the secrets that this kind of receiver needs. The gateway rejects unknown kinds.
func readReceiverSecrets(c *cli.Context, r *api.NewReceiver) (err error) {
	isSecret := slices.Contains([]string{api.ToWebhook, api.ToSlack, api.ToTeams, api.ToDiscord, api.ToNtfy}, r.Kind)
	if isSecret || strings.HasPrefix(r.URL, "file:") || r.URL == "" && os.Getenv(receiverURL.env[0]) != "" {
		if r.URL, err = receiverURL.readUnlessKept(c, "url", false); err != nil {
			return err
		}
	}
	needed := r.User != "" || r.Kind == api.ToPagerDuty || r.Kind == api.ToOpsgenie
	r.Secret, err = receiverSecret.readUnlessKept(c, "secret", !needed)
	return err
}

var receiverTable = asTable(table.Row{"name", "kind", "server", "to", "categories", "severity", "problem"},
	func(r api.Receiver) table.Row {
		categories := cmp.Or(strings.Join(r.Categories, ","), "all")
		return table.Row{r.Name, dash(r.Kind), dash(r.Server), dash(strings.Join(r.To, ",")), categories, dash(r.Severity), dash(r.Problem)}
	})
