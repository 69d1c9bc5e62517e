package cli

import (
	"fmt"
	"io"
	"net/netip"
	"strings"

	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
)

func certificateCommand() *cli.Command {
	return &cli.Command{
		Name: "certificate", Usage: "print the certificate of the cluster's authority, for browsers to trust", Flags: []cli.Flag{jsonFlag},
		Description: "It is valid only for the names and addresses of this cluster. Import it again for new ones,\n" +
			"and after an eviction.",
		Action: func(c *cli.Context) error {
			if err := noArgs(c); err != nil {
				return err
			}
			return ask(c, func(s *api.Client) error {
				a, err := api.ShowAuthority.Call(c.Context, s, "", nil)
				if err != nil {
					return err
				}
				if c.Bool("json") {
					return printJSON(c.App.Writer, a)
				}
				fmt.Fprintf(c.App.ErrWriter, "fingerprint %s\nvalid for   %s\n", a.Fingerprint, strings.Join(a.Names, ", "))
				_, err = io.WriteString(c.App.Writer, a.Certificate)
				return err
			})
		},
	}
}

// parsePrefixList parses the value of a flag that takes addresses and prefixes, separated by commas.
func parsePrefixList(flag, list string) (all []netip.Prefix, err error) {
	for text := range strings.SplitSeq(list, ",") {
		p, err := netip.ParsePrefix(strings.TrimSpace(text))
		if a, notAddr := netip.ParseAddr(strings.TrimSpace(text)); notAddr == nil {
			p = netip.PrefixFrom(a.Unmap(), a.Unmap().BitLen())
		} else if err != nil {
			return nil, usagef("%s %.80q is neither an address nor a prefix", flag, text)
		}
		all = append(all, p)
	}
	return all, nil
}
