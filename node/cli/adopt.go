package cli

import (
	"fmt"
	"net/netip"
	"strings"

	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
	"gatemesh/node/membership"
)

func adoptionCodeCommand() *cli.Command {
	return derive(api.ShowAdoptionCode, cli.Command{
		Name: "adoption-code", Usage: "print the code with which another cluster can adopt this gateway",
		Description: "Run this at the gateway that is to change clusters, then `gatemesh gateway add` at a member of the new cluster.\n" +
			"A gateway cannot be adopted until its code has been printed. The code can be used once.",
	}, nil, func(o *output, code api.AdoptionCode) error {
		warnOfAddress(o.Context, o.client)
		o.notef("fingerprint %s\nat a member of the new cluster: gatemesh gateway add %s\n", code.Fingerprint, code.Mesh)
		return o.printf("%s\n", code.Code)
	})
}

func gatewayAddCommand() *cli.Command {
	return &cli.Command{
		Name: "add", Usage: "adopt a gateway that runs in another cluster",
		ArgsUsage: "HOST[:PORT]",
		Description: "HOST[:PORT] is that gateway's mesh address. You need the code that `gatemesh adoption-code` prints there. The gateway\n" +
			"leaves its old cluster and keeps a copy of its data. The command first shows what the gateway will lose.",
		Flags: []cli.Flag{
			&cli.StringFlag{Name: "code", Usage: "`file:PATH` file with the gateway's adoption code; " + fmt.Sprintf(fromEnvOrAsked, "GATEMESH_ADOPTION_CODE")},
			yesFlag,
			&cli.BoolFlag{Name: "force", Usage: "adopt the gateway even if others are connected to it; they stay in the old cluster"},
			jsonFlag,
		},
		Action: gatewayAdd,
	}
}

func gatewayAdd(c *cli.Context) error {
	where, err := oneArg(c)
	if err != nil {
		return err
	}
	if given := c.String("code"); given != "" && !strings.HasPrefix(given, "file:") {
		return usagef("--code takes file:PATH, not the code: other users can see arguments")
	}
	code, err := adoptionCode.read(c, c.String("code"))
	if err != nil {
		return err
	}
	at := api.GatewayAt{Address: where, Code: code, Force: c.Bool("force")}
	return ask(c, func(s *api.Client) error {
		found, err := api.InspectGateway.Call(c.Context, s, "", at)
		if err != nil {
			return err
		}
		fmt.Fprint(c.App.ErrWriter, candidateText(found))
		if found.Connected > 0 && !at.Force {
			return api.Hintf("adopt the gateways one by one with --force, or remove this one from its cluster first",
				"%d other gateways are connected to it", found.Connected)
		}
		if !c.Bool("yes") {
			if err := confirm(c, "Replace its devices and settings by those of this cluster?", "--yes"); err != nil {
				return err
			}
		}
		at.Fingerprint = found.Fingerprint
		added, err := api.AddGateway.Call(c.Context, s, "", at)
		if err != nil {
			return err
		}
		return printAdded(c, added)
	})
}

// candidateText describes a gateway and what it would lose.
func candidateText(g api.Candidate) string {
	return fmt.Sprintf("gateway      %s\nfingerprint  %s\nversion      %s\nits cluster  %s, %s\nwill lose    %s and its settings; it keeps a copy\n",
		dash(g.Name), g.Fingerprint, dash(g.Version), g.Cluster, count(g.Gateways, "gateway"), count(g.Devices, "device"))
}

func count[N int | uint64](n N, what string) string {
	if n == 1 {
		return "1 " + what
	}
	return fmt.Sprintf("%d %ss", n, what)
}

func printAdded(c *cli.Context, a api.AddedGateway) error {
	var err error
	if c.Bool("json") {
		err = printJSON(c.App.Writer, a)
	} else {
		_, err = fmt.Fprintf(c.App.Writer, "gateway  %s\nid       %s\njoined   %v\ncopy     %s (there)\n", dash(a.Name), a.ID,
			a.Joined, a.Saved)
	}
	if err == nil && !a.Joined {
		err = api.Hintf("`gatemesh gateway list` shows when it joins; if it cannot within ten minutes, it returns to its old cluster",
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
		return api.Hintf("somebody may be intercepting the connection: investigate before you log in",
			"the gateway at %s has the fingerprint %s, not %s", where, fingerprint, want)
	}
	fmt.Fprintf(c.App.ErrWriter, "The gateway at %s has the fingerprint\n\n    %s\n\n", where, fingerprint)
	fmt.Fprintf(c.App.ErrWriter, "Compare it with the ID that `gatemesh gateway list` shows at a member.\n")
	return confirm(c, "Is it the same?", "--fingerprint "+fingerprint+" if `gatemesh gateway list` shows that ID")
}

// loginFlags returns the flags for joining with an administrator's password.
func loginFlags() []cli.Flag {
	return []cli.Flag{
		&cli.StringFlag{
			Name: "user", Usage: "`NAME` log in at --join as this administrator, instead of a key or token",
			EnvVars: env("USER"),
		},
		passwordFlag,
		&cli.StringFlag{Name: "fingerprint", Usage: "`ID` expected ID of the gateway at --join; without it you are asked to confirm the ID", EnvVars: env("FINGERPRINT")},
	}
}

// login returns the credentials for logging in at a member, or nil without --user.
func login(given upSettings) (*membership.Login, error) {
	user, join, path := given.forThisStart("user"), given.forThisStart("join"), given.forThisStart(passwordFlag.Name)
	switch {
	case user == "" && path != "":
		return nil, usagef("--password-file needs --user")
	case user == "":
		return nil, nil
	case join == "":
		return nil, usagef("--user needs --join HOST")
	case membership.IsJoinToken(join) || strings.HasPrefix(join, "file:"):
		return nil, usagef("use either a join token or --user")
	}
	return &membership.Login{
		User: user,
		Trust: func(where netip.AddrPort, fingerprint string) error {
			return confirmFingerprint(given.c, where, fingerprint, given.forThisStart("fingerprint"))
		},
		Password: func() (string, error) { return password.read(given.c, path) },
		Code:     func() (string, error) { return oneTimeCode.read(given.c, "") },
	}, nil
}
