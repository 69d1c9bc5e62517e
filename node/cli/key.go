package cli

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
	"gatemesh/node/internal/membership"
)

func keyCommand() *cli.Command {
	return &cli.Command{
		Name: "key", Usage: "show and replace the secrets that gateways share",
		Subcommands: []*cli.Command{
			{
				Name: "generate", Usage: "print a new cluster key, for gateways that have not been started yet",
				Action: withoutArgs(keyGenerate),
				Description: "It needs no running gateway. Start all gateways with this key, gmn1-…, as --key: if they find no cluster, they create it.\n" +
					"`gatemesh key show` then prints the same key as gmk1-…, with which a gateway only joins. `gatemesh key rotate cluster`\n" +
					"replaces the key of a running cluster.",
			},
			derive(api.ShowClusterKey,
				cli.Command{Name: "show", Usage: "print the cluster key that gateways use to join"}, nil,
				func(o *output, k api.ClusterKey) error { return o.printf("%s\n", k.Key) }),
			watchable(derive(api.ShowKeyRing, cli.Command{
				Name: "status", Usage: "list the valid keys, without their secrets, and show the progress of a rotation",
				Description: "INSTALLED is the number of gateways that have the key. USED is the number of gateways that use the key.\n" +
					"For an old WireGuard key, USED is the number of devices that still need it.",
			}, nil, printKeyRing)),
			derive(api.RotateKey, cli.Command{
				Name: "rotate", Usage: "replace one of the cluster's keys, or all of them",
				ArgsUsage: "gossip|cluster|wireguard|signing|all",
				Description: "All gateways get the new key, then use it, then drop the old one. The rotation waits for gateways that are\n" +
					"offline, unless --force names them; skipped gateways get the new key when they return. Join tokens created under the old\n" +
					"cluster key become invalid.\n\n" +
					"The WireGuard key is in every device's configuration. New configurations get the new key, and the old key keeps working\n" +
					"until `gatemesh key retire wireguard`. `gatemesh device list` marks the devices that still use it.\n\n" +
					"signing replaces the key that signs evictions and WireGuard keys by an offline key and a spare. Both are generated on this\n" +
					"machine. From then on `gatemesh gateway evict`, and the rotation of wireguard, signing and all, need --signing-key.\n\n" +
					"all is for a stolen backup. It acts like an eviction without a gateway: it also replaces the key of the certificate\n" +
					"authority, and revokes all passwords, logins, API tokens, enrol keys and invitations.\n\n" +
					"signing and all are refused while this gateway is not in sync with a member, unless --force names that member. all may then\n" +
					"drop changes that this gateway lacks; `gatemesh cluster conflicts` lists them.",
				Flags: []cli.Flag{
					&cli.PathFlag{Name: "out", Usage: "`FILE` with signing: new file for the offline key"},
					&cli.PathFlag{Name: "spare", Usage: "`FILE` with signing: new file for the spare key"},
					signingKeyFlag, yesFlag,
				},
			}, readRotation, printRotated),
			keyRetireCommand(),
		},
	}
}

func keyGenerate(c *cli.Context) error {
	_, err := fmt.Fprintln(c.App.Writer, membership.NewClusterKey().Unused())
	return err
}

func printKeyRing(o *output, r api.KeyRing) error {
	if err := printKeys(o.stdout, slices.Concat(r.Keys, r.WireGuard)); err != nil {
		return err
	}
	fmt.Fprintln(o.stdout)
	return printRotation(o, r)
}

func printKeys(w io.Writer, keys []api.Key) error {
	rows := make([]table.Row, 0, len(keys))
	for _, k := range keys {
		made := "with the cluster"
		if k.Made != nil {
			made = ago(k.Made, time.Now()) + " at " + k.By
		}
		installed, used := "-", "-"
		if k.Kind != api.KeyWireGuard {
			installed, used = fmt.Sprintf("%d/%d", k.Held, k.Of), fmt.Sprintf("%d/%d", k.Used, k.Of)
		} else if k.State == api.KeyOld {
			used = count(len(k.Devices), "device")
		}
		rows = append(rows, table.Row{k.Kind, k.ID[:12], k.State, made, installed, used})
	}
	return printTable(w, table.Row{"kind", "id", "state", "made", "installed", "used"}, rows)
}

func printRotation(o *output, r api.KeyRing) error {
	for _, s := range r.Status {
		if err := o.printf("%-10s %s\n", s.Kind, rotationText(s)); err != nil {
			return err
		}
	}
	if err := o.printf("%-10s %s\n", api.KeySigning, signingText(r.Signing)); err != nil {
		return err
	}
	return printWireGuardStatus(o.stdout, r.WireGuard)
}

// printRotated prints the result of `key rotate`.
func printRotated(o *output, r api.KeyRing) error {
	if r.Review != nil {
		return printEviction(o.stdout, *r.Review)
	}
	err := printRotation(o, r)
	if o.Args().First() == api.KeySigning {
		o.notef("Make a new backup now: a cluster that is restored from an older one has the old signing key.\n")
	}
	return err
}

// rotationText describes the progress of a rotation.
func rotationText(s api.KeyStatus) string {
	if !s.Rotating {
		return "one key, used by all gateways"
	}
	if len(s.WaitingFor) == 0 {
		return "removing the old key"
	}
	var names []string
	away := false
	for _, w := range s.WaitingFor {
		name := cmp.Or(w.Name, w.ID)
		if !w.Online {
			name += " (offline)"
			away = true
		}
		names = append(names, name)
	}
	text := "waiting for " + strings.Join(names, ", ")
	if away {
		text += "; skip offline gateways with --force"
	}
	return text
}

// readRotation checks the kind of key, and signs the rotation if that is needed.
func readRotation(c *cli.Context, r *api.Rotation) (err error) {
	kind := c.Args().First()
	switch epochless := kind == api.KeyGossip || kind == api.KeyCluster; {
	case !epochless && kind != api.KeyWireGuard && kind != api.KeySigning && kind != api.KeyAll:
		return usagef("unknown kind of key %q; use gossip, cluster, wireguard, signing or all", kind)
	case kind == api.KeySigning:
		return makeOfflineKeys(c, r)
	case c.IsSet("out") || c.IsSet("spare"):
		return usagef("--out and --spare are only for the signing key")
	case epochless && c.IsSet(signingKeyFlag.Name):
		return usagef("replacing the %s key needs no --signing-key", kind)
	}
	r.Signatures, r.Nonce, err = signChange(c, api.EpochChange{Keys: kind, Since: r.Since, Skip: r.Skip})
	if err != nil || kind != api.KeyAll {
		return err
	}
	return confirmArg(c, "All passwords, API tokens, enrol keys and invitations will be revoked, and every device will need a new configuration. Replace %s keys?")
}

func keyRetireCommand() *cli.Command {
	return derive(api.RetireKey, cli.Command{
		Name: "retire", Usage: "stop accepting the old WireGuard keys, or one of them", ArgsUsage: "wireguard|ID",
		Description: "Devices that use a retired key are disconnected, and cannot connect until they have a new configuration. This cannot\n" +
			"be undone, so it is refused while a device needs the key or a gateway is offline.",
	}, nil, func(o *output, keys []api.Key) error {
		for _, k := range keys {
			fmt.Fprintf(o.stdout, "retired WireGuard key %.12s\n", k.ID)
		}
		return printFilesToRenew(o.stdout, "These devices had a file with a retired key.", api.DevicesOf(keys))
	})
}

// printWireGuardStatus describes the progress of a rotation of the WireGuard key.
func printWireGuardStatus(w io.Writer, keys []api.Key) error {
	if len(keys) == 0 { // no key is left if the sides of a partition have retired each other's keys
		return nil
	}
	state := "one key"
	devices := api.DevicesOf(keys)
	old := count(len(keys)-1, "old key")
	if len(devices) > 0 {
		state = fmt.Sprintf("%s, needed by %s; when no device needs it, run `gatemesh key retire wireguard`",
			old, count(len(devices), "device"))
	} else if len(keys) > 1 {
		state = old + ", needed by no device; finish with `gatemesh key retire wireguard`"
	}
	if _, err := fmt.Fprintf(w, "%-10s %s\n", api.KeyWireGuard, state); err != nil {
		return err
	}
	return printFilesToRenew(w, "These devices have not connected with the new key yet.", devices)
}

// printFilesToRenew lists the devices that need a new configuration, if there are any.
func printFilesToRenew(w io.Writer, why string, devices []string) error {
	const most, perLine = 100, 6
	if len(devices) == 0 {
		return nil
	}
	var lines []string
	for some := range slices.Chunk(devices[:min(len(devices), most)], perLine) {
		lines = append(lines, strings.Join(some, ", "))
	}
	names := strings.Join(lines, ",\n  ")
	if len(devices) > most {
		names += fmt.Sprintf(" and %d more, which `gatemesh device list` marks", len(devices)-most)
	}
	_, err := fmt.Fprintf(w,
		"\n%s\nRenew each file with `gatemesh device file NAME --update FILE`, and load it on the device:\n  %s\n",
		why, names)
	return err
}
