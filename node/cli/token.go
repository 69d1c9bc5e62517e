package cli

import (
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/urfave/cli/v2"

	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/membership"
)

func tokenCommand() *cli.Command {
	return &cli.Command{
		Name: "token", Usage: "create and revoke join tokens for new gateways",
		Subcommands: []*cli.Command{
			{
				Name: "create", Usage: "print a command with which a new gateway joins",
				Description: "A token lets one gateway join, without the cluster key. This gateway counts its uses and must run when it\n" +
					"is used.",
				Flags: []cli.Flag{
					&cli.DurationFlag{Name: "ttl", Usage: "`DURATION` validity, for example 24h; 1m to 720h", Value: time.Hour, DefaultText: "1h"},
					&cli.IntFlag{Name: "uses", Usage: "`N` number of gateways that may join with it", Value: 1},
					&cli.StringFlag{Name: "host", Usage: "`PREFIX` addresses that gateways may join from", DefaultText: "any"},
					&cli.BoolFlag{Name: "standby", Usage: "gateways that join with it are standby"},
					&cli.StringFlag{Name: "label", Usage: "`TEXT` description"},
					&cli.StringSliceFlag{Name: "address", Usage: "`HOST[:PORT]` another address of this gateway for those that join; may be repeated"},
					&cli.BoolFlag{Name: "quiet", Aliases: []string{"q"}, Usage: "print only the token"},
					jsonFlag,
				},
				Action: tokenCreate,
			},
			{Name: "list", Aliases: []string{"ls"}, Usage: "list tokens", Flags: []cli.Flag{jsonFlag}, Action: tokenList},
			{
				Name: "revoke", Aliases: removeAliases, Usage: "revoke a token", ArgsUsage: "ID", Flags: []cli.Flag{jsonFlag}, Action: tokenRevoke,
				Description: "ID is the beginning of a token's id, at least 6 digits. Gateways that joined with it stay.",
			},
		},
	}
}

func tokenCreate(c *cli.Context) error {
	if err := noArgs(c); err != nil {
		return err
	}
	ttl := c.Duration("ttl")
	if ttl <= 0 || ttl%time.Second != 0 || ttl > 1<<20*time.Hour {
		return usagef("invalid --ttl %v; use a duration such as 90m or 24h", ttl)
	}
	if c.Int("uses") < 1 {
		return usagef("invalid --uses %d; use 1 or more", c.Int("uses"))
	}
	return ask(c, func(s *api.Client) error {
		t, err := api.CreateToken.Call(c.Context, s, "", api.NewToken{
			TTL: int(ttl / time.Second), Uses: c.Int("uses"), Host: c.String("host"), Standby: c.Bool("standby"),
			Label: c.String("label"), Address: c.StringSlice("address"),
		})
		if err != nil {
			return err
		}
		warnOfAddress(c, s)
		if t.State == api.TokenWaiting {
			fmt.Fprintf(c.App.ErrWriter, "warning: this gateway accepts join tokens only after it has connected to another gateway since its start\n")
		}
		join := self() + " up --join " + t.Secret
		switch {
		case c.Bool("json"):
			return printJSON(c.App.Writer, struct {
				api.MintedToken
				Command string `json:"command"`
			}{t, join})
		case c.Bool("quiet"):
			_, err = fmt.Fprintln(c.App.Writer, t.Secret)
			return err
		}
		fmt.Fprintf(c.App.ErrWriter, "Token %s for %s, valid until %s. On the new machine run:\n\n", t.ID[:8], forText(t.Token),
			t.Expires.Local().Format("2006-01-02 15:04:05 MST"))
		if _, err = fmt.Fprintln(c.App.Writer, join); err != nil {
			return err
		}
		fmt.Fprintf(c.App.ErrWriter, "\nKeep it secret until it is used. --join file:PATH or GATEMESH_JOIN keep it out of the process list.\n")
		return nil
	})
}

// forText describes who may use a token.
func forText(t api.Token) string {
	text := "1 gateway"
	if t.Uses > 1 {
		text = fmt.Sprintf("%d gateways", t.Uses)
	}
	if t.Standby {
		text += " on standby"
	}
	if t.Host != "" {
		text += " in " + t.Host
	}
	return text
}

func tokenList(c *cli.Context) error {
	if err := noArgs(c); err != nil {
		return err
	}
	return ask(c, func(s *api.Client) error {
		all, err := api.ListTokens.Call(c.Context, s, "", nil)
		if err != nil {
			return err
		}
		if c.Bool("json") {
			return printJSON(c.App.Writer, all)
		}
		rows := make([]table.Row, 0, len(all))
		for _, t := range all {
			rows = append(rows, table.Row{
				t.ID[:8], t.State, fmt.Sprintf("%d/%d", t.Spent, t.Uses), t.Expires.UTC().Format(time.RFC3339), forText(t),
				t.Gateway,
				dash(strings.Join(t.UsedBy, " ")), dash(t.Label),
			})
		}
		return printTable(c.App.Writer, table.Row{"id", "state", "used", "expires", "for", "issued by", "used by", "label"},
			rows)
	})
}

func tokenRevoke(c *cli.Context) error {
	id, err := oneArg(c)
	if err != nil {
		return err
	}
	return ask(c, func(s *api.Client) error {
		t, err := api.RevokeToken.Call(c.Context, s, id, nil)
		if err != nil || !c.Bool("json") {
			return err
		}
		return printJSON(c.App.Writer, t)
	})
}

// maxTokenFile bounds what is read of a token's file, in bytes.
const maxTokenFile = 16 << 10

// readJoin reads the value of --join: a member's address, a token, or a file that contains a token or a command with one.
func readJoin(s string, cfg *node.Config) error {
	text, where := s, "--join"
	if path, ok := strings.CutPrefix(s, "file:"); ok {
		f, err := os.Open(path)
		if err != nil {
			return api.Hintf("use file:PATH of a file that holds the token", "read join token: %w", err)
		}
		defer f.Close()
		b, err := io.ReadAll(io.LimitReader(f, maxTokenFile))
		if err != nil {
			return fmt.Errorf("read join token: %w", err)
		}
		text, where = string(b), "the content of "+path
		for _, word := range strings.Fields(text) {
			if membership.IsJoinToken(word) {
				text = word
			}
		}
	} else if strings.HasPrefix(s, "gmk1-") { // as a host's name it would be logged and sent to DNS
		return api.Hintf("give it with --key", "--join is a cluster key, not an address or a join token")
	} else if !membership.IsJoinToken(s) {
		if api.HideSecrets(s) != s {
			return api.Hintf("give a join token alone, and a cluster key with --key", "the list of --join has a secret")
		}
		cfg.Join = s
		return nil
	}
	t, err := membership.ParseJoinToken(text)
	if errors.Is(err, membership.ErrToken) {
		return api.Hintf("copy the whole token that `gatemesh token create` prints at a member: gmt1-…",
			"%s is not a complete join token", where)
	}
	cfg.Token = &t
	return err
}
