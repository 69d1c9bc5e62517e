package cli

import (
	"cmp"
	"context"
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
	return &cli.Command{Name: "receiver", Usage: "manage where alerts go", Subcommands: []*cli.Command{
		{
			Name: "add", Usage: "add a receiver", ArgsUsage: "NAME KIND", Action: receiverAdd,
			Description: "KIND is one of " + strings.Join(api.ReceiverKinds, ", ") + ".\n" +
				"email has smtp:// (STARTTLS), smtps:// or smtp+plain://HOST[:PORT]; syslog has udp://, tcp:// or tls://HOST[:PORT].\n" +
				"The URL of a webhook or chat is a secret: it comes from a file or GATEMESH_RECEIVER_URL, or you are asked.\n" +
				"Example: gatemesh alert receiver add ops email --url smtp://mail.example.org --from vpn@example.org --to ops@example.org",
			Flags: []cli.Flag{
				&cli.StringFlag{Name: "url", Usage: "`URL` of the server, or file:PATH"},
				&cli.StringFlag{Name: "user", Usage: "`NAME` with which gateways log in"},
				&cli.StringFlag{Name: "secret", Usage: "`file:PATH` password, key or token; " + fmt.Sprintf(fromEnvOrAsked, receiverSecret.env[0])},
				&cli.StringFlag{Name: "ca", Usage: "`PATH` PEM file of the authority that has signed the server's certificate", DefaultText: "the host's"},
				&cli.StringFlag{Name: "cert", Usage: "`PATH` PEM file of a client certificate, if the server wants one"},
				&cli.StringFlag{Name: "key", Usage: "`PATH` PEM file of its private key"},
				&cli.StringFlag{Name: "framing", Usage: "`METHOD` for syslog over TCP or TLS: octet-counting or newline", DefaultText: api.FramingOctetCounting},
				&cli.StringFlag{Name: "from", Usage: "`ADDRESS` sender of e-mail"},
				&cli.StringFlag{Name: "to", Usage: "`ADDRESSES` its recipients, separated by commas"},
				&cli.StringFlag{Name: "categories", Usage: "`NAMES` some of " + strings.Join(api.AlertCategories, ", "), DefaultText: "all"},
				&cli.StringFlag{Name: "severity", Usage: "`LEVEL` the lowest that it gets: warning or critical", DefaultText: api.SeverityWarning},
				jsonFlag,
			},
		},
		{Name: "list", Aliases: []string{"ls"}, Usage: "list the receivers, without secrets", Flags: []cli.Flag{jsonFlag}, Action: receiverList},
		{Name: "remove", Aliases: removeAliases, Usage: "remove a receiver", ArgsUsage: "NAME", Action: withRef(func(s *api.Client, ctx context.Context, ref string) error {
			return api.RemoveReceiver.Do(ctx, s, ref, nil)
		})},
	}}
}

func receiverAdd(c *cli.Context) error {
	args, err := arguments(c)
	if err != nil {
		return err
	}
	r := api.NewReceiver{
		Name: args[0], Kind: args[1], URL: c.String("url"), User: c.String("user"), From: c.String("from"), To: commaFields(c.String("to")),
		Categories: commaFields(c.String("categories")), Severity: c.String("severity"), Framing: c.String("framing"),
	}
	if err := readReceiverSecrets(c, &r); err != nil {
		return err
	}
	for flag, field := range map[string]*string{"ca": &r.CA, "cert": &r.Certificate, "key": &r.Key} {
		if path := c.String(flag); path != "" {
			if *field, err = readSecretFile(path); err != nil {
				return err
			}
		}
	}
	return printResult(c, func(s *api.Client) (api.Receiver, error) { return api.AddReceiver.Call(c.Context, s, "", r) }, func(r api.Receiver) string {
		return fmt.Sprintf("added receiver %s: %s at %s; try it with `gatemesh alert test %s`", r.Name, r.Kind, r.Server, r.Name)
	})
}

// readReceiverSecrets asks only for what the kind of receiver needs. The gateway refuses a kind that it does not know.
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

func receiverList(c *cli.Context) error {
	head := table.Row{"name", "kind", "server", "to", "categories", "severity", "problem"}
	return printList(c, func(s *api.Client, ctx context.Context) ([]api.Receiver, error) {
		return api.ListReceivers.Call(ctx, s, "", nil)
	}, head, func(r api.Receiver) table.Row {
		categories := cmp.Or(strings.Join(r.Categories, ","), "all")
		return table.Row{r.Name, dash(r.Kind), dash(r.Server), dash(strings.Join(r.To, ",")), categories, dash(r.Severity), dash(r.Problem)}
	})
}
