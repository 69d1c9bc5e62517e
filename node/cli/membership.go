package cli

import (
	"cmp"
	"encoding/base64"
	"fmt"
	"io"
	"net/netip"
	"strings"
	"time"

	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/pelletier/go-toml/v2"
	"github.com/urfave/cli/v2"

	"gatemesh/internal/fault"
	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
	"gatemesh/node/cli/installer"
	"gatemesh/node/internal/membership"
)

func adoptionCodeCommand() *cli.Command {
	return derive(api.ShowAdoptionCode, cli.Command{
		Name: "adoption-code", Usage: "print the code with which another cluster can adopt this gateway",
		Description: "Run this at the gateway that is to change clusters, then `gatemesh gateway add` at a member of the new cluster.\n" +
			"A gateway cannot be adopted until its code has been printed. The code can be used once.",
	}, nil, func(o *output, code api.AdoptionCode) error {
		warnOfAddress(o.Context, o.client)
		o.notef("fingerprint %s\nat a member of the new cluster: gatemesh gateway add %s\n",
			code.Fingerprint, code.Mesh)
		return o.printf("%s\n", code.Code)
	})
}

var adoptionCode = secret{what: "adoption code", flag: "code", env: "GATEMESH_ADOPTION_CODE"}

func gatewayAddCommand() *cli.Command {
	return &cli.Command{
		Name: "add", Usage: "adopt a gateway that runs in another cluster",
		ArgsUsage: "HOST[:PORT]",
		Description: "HOST[:PORT] is that gateway's mesh address. You need the code that `gatemesh gateway adoption-code` prints there. The gateway\n" +
			"leaves its old cluster and keeps a copy of its data. The command first shows what the gateway will lose.",
		Flags: []cli.Flag{
			adoptionCode.newFlag("the gateway's adoption code"),
			yesFlag,
			&cli.BoolFlag{
				Name:  "force",
				Usage: "adopt the gateway even if other gateways are connected to it; they stay in the old cluster",
			},
			jsonFlag,
		},
		Action: withArg(gatewayAdd),
	}
}

func gatewayAdd(c *cli.Context, where string) error {
	code, err := adoptionCode.read(c)
	if err != nil {
		return err
	}
	at := api.AdoptionTarget{Address: where, Code: code, Force: c.Bool("force")}
	return ask(c, func(s *rpc.Client) error {
		found, err := api.InspectGateway.Call(c.Context, s, "", at)
		if err != nil {
			return err
		}
		fmt.Fprint(c.App.ErrWriter, candidateText(found))
		if found.Connected > 0 && !at.Force {
			return fault.Hintf("adopt the gateways one by one with --force, or first remove that gateway from its cluster",
				"%d other gateways are connected to it", found.Connected)
		}
		if !c.Bool("yes") {
			const question = "Replace that gateway's devices and settings with this cluster's?"
			if err := confirm(c, question, "--yes"); err != nil {
				return err
			}
		}
		at.Fingerprint = found.Fingerprint
		return callAndPrint(c, api.AddGateway, "", at, printAdded)
	})
}

// candidateText describes a gateway that is about to be adopted, and the data that it would lose.
func candidateText(g api.AdoptionCandidate) string {
	return fmt.Sprintf("gateway      %s\nfingerprint  %s\nversion      %s\nits cluster  %s, %s\nwill lose    %s and its settings; it keeps a copy\n",
		dash(g.Name), g.Fingerprint, dash(g.Version), g.Cluster, count(g.Gateways, "gateway"),
		count(g.Devices, "device"))
}

func count[N int | uint64](n N, what string) string {
	if n == 1 {
		return "1 " + what
	}
	return fmt.Sprintf("%d %ss", n, what)
}

func printAdded(o *output, a api.AddedGateway) error {
	err := o.printf("gateway  %s\nid       %s\njoined   %v\ncopy     %s (on that gateway)\n",
		dash(a.Name), a.ID, a.Joined, a.Saved)
	if err == nil && !a.Joined {
		err = fault.Hintf("`gatemesh gateway list` shows when the gateway joins; if it cannot join within ten minutes, it returns to its old cluster",
			"%s has not joined yet", dash(a.Name))
	}
	return err
}

// confirmFingerprint returns nil if fingerprint equals want. If want is empty, it prompts the user.
func confirmFingerprint(c *cli.Context, where fmt.Stringer, fingerprint, want string) error {
	want = strings.ToLower(strings.TrimSpace(want))
	switch {
	case want == fingerprint:
		return nil
	case want != "":
		return fault.Hintf("somebody may be intercepting the connection: investigate before you log in",
			"the gateway at %s has the fingerprint %s, not %s", where, fingerprint, want)
	}
	fmt.Fprintf(c.App.ErrWriter, "The gateway at %s has the fingerprint\n\n    %s\n\n", where, fingerprint)
	fmt.Fprintf(c.App.ErrWriter, "Compare it with the ID that `gatemesh gateway list` [at a member] shows.\n")
	return confirm(c, "Is it the same?", "--fingerprint "+fingerprint+" if `gatemesh gateway list` [at a member] shows that ID")
}

// loginFlags returns the flags for joining with an administrator's password.
func loginFlags() []cli.Flag {
	userPassword := password.newFlag("password of --user")
	userPassword.Category = node.GroupJoining
	return []cli.Flag{
		&cli.StringFlag{
			Name: "user", Category: node.GroupJoining, EnvVars: env("USER"),
			Usage: "`NAME` log in at --join as this administrator, instead of using a key or join token",
		},
		userPassword,
		&cli.StringFlag{
			Name: "fingerprint", Category: node.GroupJoining, EnvVars: env("FINGERPRINT"),
			Usage: "`ID` expected ID of the gateway at --join; without it you are asked to confirm the ID",
		},
	}
}

// login returns the credentials for logging in at a member, or nil without --user.
func login(given upSettings) (*membership.Login, error) {
	user := given.forThisStart("user")
	join := given.forThisStart("join")
	source := given.forThisStart(password.flag)
	switch path, err := password.path(source); {
	case err != nil:
		return nil, err
	case user == "" && path != "":
		return nil, usagef("--password needs --user")
	case user == "":
		return nil, nil
	case join == "":
		return nil, usagef("--user needs --join HOST")
	case membership.IsJoinToken(join) || strings.HasPrefix(join, fileReference):
		return nil, usagef("use either a join token or --user")
	}
	return &membership.Login{
		User: user,
		Trust: func(where netip.AddrPort, fingerprint string) error {
			return confirmFingerprint(given.c, where, fingerprint, given.forThisStart("fingerprint"))
		},
		Password: func() (string, error) { return password.readWith(given.c, source) },
		Code:     func() (string, error) { return oneTimeCode.readWith(given.c, "") },
	}, nil
}

func gatewayRemoveCommand() *cli.Command {
	return derive(api.RemoveGateway, cli.Command{
		Name: "remove", Usage: "remove a gateway that is permanently down",
		ArgsUsage: "NAME",
		Description: "The cluster stops waiting for the gateway, and the gateway's name and address can be reused. Its join tokens are\n" +
			"revoked. Its changes are kept, and the gateways that it admitted remain members. If the removed gateway starts again,\n" +
			"it is refused and exits. No key is replaced: if somebody else may have the gateway's disk, use\n" +
			"`gatemesh gateway evict`, now or later.",
		Flags: []cli.Flag{yesFlag},
	}, func(c *cli.Context, _ *api.None) error {
		if err := ask(c, func(s *rpc.Client) error { return warnOfStranded(c, s) }); err != nil {
			return err
		}
		return confirmArg(c, "Remove %s permanently?")
	}, func(o *output, g api.RemovedGateway) error {
		err := o.printf("removed %s (%s)\n", dash(g.Name), g.ID)
		o.notef("No key was replaced. If somebody else may have its disk: `gatemesh gateway evict %s`\n", g.ID)
		return err
	})
}

// warnOfStranded lists the devices whose configuration names no running gateway.
func warnOfStranded(c *cli.Context, s *rpc.Client) error {
	const few = 5
	devices, err := api.ListDevices.Call(c.Context, s, "", api.DeviceQuery{State: "stranded"})
	total := len(devices)
	if err != nil || total == 0 {
		return err
	}
	var names []string
	for _, d := range devices[:min(total, few)] {
		names = append(names, d.Name)
	}
	if total > few {
		names = append(names, fmt.Sprintf("and %d more", total-few))
	}
	fmt.Fprintf(c.App.ErrWriter, "warning: the files of these devices name no running gateway, so the devices cannot connect until they get new files: %s\n"+
		"hint: see `gatemesh device list --state stranded`; a new gateway at the same public address also helps, except for files without an endpoint\n",
		strings.Join(names, ", "))
	return nil
}

// confirmArg asks for confirmation unless --yes is set. The question is a format string, into which the command's first
// argument is inserted.
func confirmArg(c *cli.Context, question string) error {
	if c.Bool("yes") {
		return nil
	}
	return confirm(c, fmt.Sprintf(question, c.Args().First()), "--yes")
}

func evictCommand() *cli.Command {
	return derive(api.EvictGateway, cli.Command{
		Name: "evict", Usage: "ban a compromised gateway and replace the cluster's keys", ArgsUsage: "NAME",
		Description: "For a gateway that is lost or stolen. Its devices move to the other gateways, the cluster key and the gossip key\n" +
			"are replaced, and all join tokens, API tokens, enrol keys, invitations, logins and passwords are revoked.\n" +
			"Its changes that have reached this gateway are kept; this command and `gatemesh gateway evicted` list them for review.\n" +
			"Its other changes are dropped at every gateway, and `gatemesh cluster conflicts` lists them. The command waits for no member.\n" +
			"If the gateway is not compromised, run `gatemesh gateway reset` on it instead, or `gatemesh gateway remove` if it is dead.\n" +
			"If a replacement has the name of its predecessor, the command lists both, and needs the ID.\n\n" +
			"An attacker may have added a gateway of their own, so give the earliest possible time of the theft with --since.\n" +
			"Gateways that joined after that time get the new keys only after `gatemesh gateway admit`. A directory that was set\n" +
			"after that time must be set again, and additions to groups are undone. Run this command at a gateway that was a member\n" +
			"before that time: a newer gateway cannot tell which gateways are trustworthy, and suspends all others.\n\n" +
			"The cluster also gets a new WireGuard key. Renew every device's configuration, then run `gatemesh key retire wireguard`.",
		Flags: []cli.Flag{signingKeyFlag, yesFlag},
	}, func(c *cli.Context, e *api.EvictOptions) (err error) {
		question := "All passwords, API tokens, enrol keys and invitations will be revoked, and every device will need a new configuration. Evict %s permanently?"
		if e.Since.IsZero() {
			question = "Without --since every other gateway gets the new keys, including any that an attacker has added. " + question
		}
		e.Signatures, e.Nonce, err = signChange(c, api.EpochChange{Evict: c.Args().First(), Since: e.Since})
		if err != nil {
			return err
		}
		return confirmArg(c, question)
	}, toStdout(printEviction))
}

func evictedCommand() *cli.Command {
	return derive(api.ListEvictions, cli.Command{
		Name: "evicted", Usage: "list evictions and replacements of all keys, and what to review after each",
	}, nil, func(o *output, all []api.Eviction) error {
		for i, e := range all {
			if i > 0 {
				fmt.Fprintln(o.stdout)
			}
			if err := printEviction(o.stdout, e); err != nil {
				return err
			}
		}
		return nil
	})
}

func printEviction(w io.Writer, e api.Eviction) error {
	thief, renewal := "The evicted gateway", "the eviction"
	if e.ID == "" {
		thief, renewal = "Whoever has the old keys", "the new keys"
		fmt.Fprintf(w, "replaced all keys on %s at %s\n", e.At.Format(time.RFC3339), e.By)
	} else {
		fmt.Fprintf(w, "evicted  %s (%s) on %s at %s\ntokens   %d revoked\n",
			dash(e.Name), e.ID, e.At.Format(time.RFC3339), e.By, e.Tokens)
	}
	fmt.Fprintf(w, "\n%s may have read:\n", thief)
	for _, x := range e.Exposed {
		fmt.Fprintf(w, "  %s: %s\n", x.What, x.Remedy)
	}
	warning := thief + " can still pose as the cluster to these devices, and then read their traffic."
	if err := printFilesToRenew(w, warning, e.Files); err != nil {
		return err
	}
	for _, x := range []struct {
		title string
		names []string
	}{
		{"These members were not in sync; if changes that only they had are dropped, `gatemesh cluster conflicts` will list them", e.NotInSync},
		{"These users need a new password (`gatemesh user password NAME`); until then they cannot log in", e.Passwords},
		{"These API tokens are suspended; recreate the ones that you recognise (`gatemesh api-token create NAME`)", e.APITokens},
		{"These additions to groups were undone; repeat the ones that you recognise (user, group)", e.Groups},
		{"The invitations for these devices are revoked", e.Invitations},
		{thief + " may have the refresh tokens of these people; revoke their sessions at the OpenID provider,\n" +
			"and have them log in again; their devices are disabled unless they log in within owner-grace-hours (a cluster setting)", e.RefreshTokens},
	} {
		if len(x.names) > 0 {
			fmt.Fprintf(w, "\n%s:\n  %s\n", x.title, strings.Join(x.names, ", "))
		}
	}
	printJoined(w, "These gateways are suspended, and get the new keys only after `gatemesh gateway admit NAME`",
		e.Suspended)
	if len(e.Suspended) > 0 {
		fmt.Fprintln(w, "Suspended gateways receive no revocations, and may keep serving devices alongside a thief: admit or stop them now.")
	}
	printJoined(w, "These gateways have the new keys; evict any that you do not know", e.Members)
	return printReview(w, e, renewal)
}

// printReview prints the lists of changes. The argument renewal is what late gateways had not heard of.
func printReview(w io.Writer, e api.Eviction, renewal string) error {
	if err := printWritten(w, "Review these recent changes made by the evicted gateway", e.Written); err != nil {
		return err
	}
	heading := "Review these changes, made at gateways that had not heard of " + renewal + " yet"
	if err := printWritten(w, heading, e.Late); err != nil {
		return err
	}
	heading = "These restrictions were kept, and may be forged; review them with `gatemesh cluster conflicts`"
	if err := printWritten(w, heading, e.Kept); err != nil {
		return err
	}
	err := printWritten(w, "These changes were dropped; apply or dismiss each with `gatemesh cluster conflicts`",
		e.Dropped)
	if e.MoreDropped {
		fmt.Fprintln(w, "\nMore changes were dropped than can be listed: check all revocations of that time.")
	}
	return err
}

func printWritten(w io.Writer, title string, all []api.WrittenRecord) error {
	if len(all) == 0 {
		return nil
	}
	fmt.Fprintf(w, "\n%s:\n", title)
	rows := make([]table.Row, 0, len(all))
	for _, x := range all {
		rows = append(rows, table.Row{
			x.Kind, dash(x.Name), strings.Join(x.Fields, " "), x.At.Format(time.RFC3339), x.Gateway, x.ID,
		})
	}
	return printTable(w, table.Row{"kind", "name", "fields", "when", "gateway", "id"}, rows)
}

func printJoined(w io.Writer, title string, all []api.JoinedGateway) {
	if len(all) > 0 {
		fmt.Fprintf(w, "\n%s:\n", title)
	}
	for _, g := range all {
		fmt.Fprintf(w, "  %s (%s) joined on %s at %s\n", dash(g.Name), g.ID, g.Joined.Format(time.RFC3339), g.Sponsor)
	}
}

func admitCommand() *cli.Command {
	return derive(api.ReadmitGateway, cli.Command{
		Name: "admit", Usage: "admit a gateway that was restored from a backup, or that an eviction has suspended", ArgsUsage: "NAME|ID",
		Description: "For a restored gateway, give the ID that `gatemesh status` shows, at a member of the original cluster. The two sides then\n" +
			"merge their changes, including all that was removed at the restored gateway.\n\n" +
			"At a gateway that was away and refuses the members that have joined since, give the ID of one of these members. This\n" +
			"gateway then takes the cluster's data from there. `gatemesh gateway list -v` at that member shows the ID.",
	}, nil, func(o *output, g api.Readmitted) error { return o.printf("admitted %s (%s)\n", dash(g.Name), g.ID) })
}

func gatewayResetCommand() *cli.Command {
	return derive(api.ResetGateway, cli.Command{
		Name: "reset", Usage: "take this gateway out of its cluster and stop it",
		Description: "Its devices move to the other gateways. Its data is kept as a copy. When it is started again it keeps its name,\n" +
			"ports and public address, and creates a new cluster, or joins one with --join or --key.",
	}, nil, printReset)
}

func printReset(o *output, r api.ResetDone) error {
	err := o.printf("left   cluster %s\nmoved  %s\ncopy   %s\n", r.Cluster, count(r.Moved, "device"), r.Saved)
	if r.CopyOf != "" {
		o.notef("This host ran a copy of the gateway at %s, which stays a member.\n", r.CopyOf)
	}
	if start := startCommand(o.Context); start == installer.StartCommand() {
		o.notef("The service stops. `%s` with --join or --key joins a cluster; for a new cluster, run `service uninstall` first.\n", start)
	} else {
		o.notef("The gateway stops. `%s` creates a new cluster; with --join or --key it joins one.\n", start)
	}
	if r.Left > 0 {
		o.notef("%d devices have not connected to another gateway yet.\n", r.Left)
	}
	return err
}

func gatewayConfigCommand() *cli.Command {
	return fixedFormat(derive(api.ShowGatewayConfig, cli.Command{
		Name: "config", Usage: "print the settings for additional gateways, such as an autoscaling group",
		Description: "It prints TOML for `gatemesh up --config FILE`: the settings of this gateway without its name, data directory and public\n" +
			"address, and the gateways to join. With --base64 the output is for the environment variable GATEMESH_CONFIG. The new\n" +
			"machines read the cluster key from the file that --key names, unless --secrets includes the key.",
		Flags: []cli.Flag{
			&cli.BoolFlag{Name: "base64", Usage: "print base64 for " + configEnv},
			&cli.StringFlag{Name: "join", Usage: "`HOST[:PORT]` DNS name of all gateways, in place of their addresses"},
			&cli.BoolFlag{Name: "secrets", Usage: "include the cluster key"},
			&cli.StringFlag{
				Name: "key", Usage: "`file:PATH` the cluster key on the new machines",
				Value: "file:/etc/gatemesh/cluster.key",
			},
		},
	}, func(c *cli.Context, q *api.SecretsQuery) error {
		if _, err := (secret{flag: "key"}).path(c.String("key")); err != nil {
			return err
		}
		return readSecretsFlag(c, q)
	}, printGatewayConfig))
}

// gatewayFile is the TOML file that `gatemesh up --config` reads.
type gatewayFile struct {
	Key       string `toml:"key"`
	Join      string `toml:"join"`
	Listen    string `toml:"listen"`
	Mesh      string `toml:"mesh"`
	Capacity  int    `toml:"capacity"`
	Dataplane string `toml:"dataplane"`
}

func printGatewayConfig(o *output, p api.GatewayConfig) error {
	warnOfAddress(o.Context, o.client)
	f := gatewayFile{o.String("key"), cmp.Or(o.String("join"), p.Join), p.Listen, p.Mesh, p.Capacity, p.Dataplane}
	if o.Bool("secrets") {
		f.Key = p.Key
	}
	b, err := toml.Marshal(f)
	if err != nil {
		return fmt.Errorf("encode settings: %w", err)
	}
	if o.Bool("base64") {
		return o.printf("%s\n", base64.StdEncoding.EncodeToString(b))
	}
	return o.printf("# further gateways of cluster %s\n%s", p.Cluster, b)
}
