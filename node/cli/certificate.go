package cli

import (
	"net/netip"
	"strings"

	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
)

func certificateCommand() *cli.Command {
	return derive(api.ShowAuthority, cli.Command{
		Name: "certificate", Usage: "print the cluster's CA certificate, for browsers to trust",
		Description: "It is valid only for the names and addresses of this cluster. Import it again when a name or address changes,\n" +
			"and after an eviction.",
	}, nil, func(o *output, a api.Authority) error {
		o.notef("fingerprint %s\nvalid for   %s\n", a.Fingerprint, strings.Join(a.Names, ", "))
		return o.printf("%s", a.Certificate)
	})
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
