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
			derive(api.CreateToken, cli.Command{
				Name: "create", Usage: "print a command with which a new gateway joins",
				Description: "A token lets one gateway join, without the cluster key. This gateway counts the token's uses and must be running when it\n" +
					"is used.",
				Flags: []cli.Flag{&cli.BoolFlag{Name: "quiet", Aliases: []string{"q"}, Usage: "print only the token"}},
			}, nil, printToken),
			derive(api.ListTokens, cli.Command{Name: "list", Usage: "list tokens"}, nil, tokenTable),
			derive(api.RevokeToken, cli.Command{
				Name: "revoke", Aliases: removeAliases, Usage: "revoke a token", ArgsUsage: "ID",
				Description: "ID is a prefix of a token's id, at least 6 digits. Gateways that joined with the token remain members.",
			}, nil, nil),
		},
	}
}

func printToken(o *output, t api.MintedToken) error {
	warnOfAddress(o.Context, o.client)
	if t.State == api.TokenWaiting {
		fmt.Fprintf(o.App.ErrWriter, "warning: this gateway accepts join tokens only after it has connected to another gateway since its start\n")
	}
	join := self() + " up --join " + t.Secret
	o.asJSON(struct {
		api.MintedToken
		Command string `json:"command"`
	}{t, join})
	if o.Bool("quiet") {
		return o.printf("%s\n", t.Secret)
	}
	o.notef("Token %s for %s, valid until %s. On the new machine run:\n\n", t.ID[:8], forText(t.Token),
		t.Expires.Local().Format("2006-01-02 15:04:05 MST"))
	if err := o.printf("%s\n", join); err != nil {
		return err
	}
	o.notef("\nKeep it secret until it is used. --join file:PATH or GATEMESH_JOIN keep it out of the process list.\n")
	return nil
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

var tokenTable = asTable(table.Row{"id", "state", "used", "expires", "for", "issued by", "used by", "label"},
	func(t api.Token) table.Row {
		return table.Row{
			t.ID[:8], t.State, fmt.Sprintf("%d/%d", t.Spent, t.Uses), t.Expires.UTC().Format(time.RFC3339), forText(t), t.Gateway,
			dash(strings.Join(t.UsedBy, " ")), dash(t.Label),
		}
	})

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
	} else if strings.HasPrefix(s, "gmk1-") { // as a host name, the key would be logged and sent to DNS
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
