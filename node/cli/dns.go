package cli

import (
	"cmp"
	"fmt"
	"net/netip"
	"strings"

	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
)

// dnsSettings maps the flags of `gatemesh dns set` to the cluster's settings.
var dnsSettings = map[string]string{"inside": "dns", "domain": "dns-domain", "resolvers": "dns-resolvers", "public-name": "dns-public-name"}

func dnsCommand() *cli.Command {
	return &cli.Command{
		Name: "dns", Usage: "manage DNS names for devices, gateways and the cluster",
		Subcommands: []*cli.Command{
			derive(api.ShowDNS, cli.Command{Name: "show", Usage: "show both name servers, and the records for your zone"}, nil, printDNS),
			{
				Name: "set", Usage: "change the name servers",
				Description: "Inside the tunnel the gateways answer for NAME.DOMAIN of each device and gateway, and forward other queries to the resolvers.\n" +
					"Outside, gateways started with `gatemesh up --dns ADDRESS:53` resolve the public name to healthy gateways.\n" +
					"Device configurations that are generated afterwards use both.",
				Flags: []cli.Flag{
					&cli.StringFlag{Name: "inside", Usage: "`on|off` answer inside the tunnel"},
					&cli.StringFlag{Name: "domain", Usage: "`DOMAIN` domain of devices and gateways; initially gatemesh.internal"},
					&cli.StringFlag{Name: "resolvers", Usage: "`LIST` upstream resolvers, such as 10.0.0.53,corp.example.org=10.1.0.53; host: each gateway's system resolvers"},
					&cli.StringFlag{Name: "public-name", Usage: "`NAME[:PORT]` DNS name that resolves to healthy gateways, or none"},
					jsonFlag,
				},
				Action: dnsSet,
			},
		},
	}
}

func dnsSet(c *cli.Context) error {
	if err := noArgs(c); err != nil {
		return err
	}
	values := map[string]string{}
	for flag, setting := range dnsSettings {
		if c.IsSet(flag) {
			values[setting] = c.String(flag)
		}
	}
	if len(values) == 0 {
		return usagef("nothing to change: give --inside, --domain, --resolvers or --public-name")
	}
	if err := ask(c, func(s *api.Client) error { return api.ChangeSettings.Do(c.Context, s, "", values) }); err != nil {
		return err
	}
	return callAndPrint(c, api.ShowDNS, "", nil, printDNS)
}

func printDNS(o *output, d api.DNS) error { return o.printf("%s", dnsText(d)) }

func dnsText(d api.DNS) string {
	var b strings.Builder
	row := func(name, text string) { fmt.Fprintf(&b, "%-13s%s\n", name, text) }
	if d.Inside {
		row("inside", "on, at "+joinAddresses(d.Addresses))
	} else {
		row("inside", "off")
	}
	row("domain", d.Domain)
	row("resolvers", cmp.Or(strings.Join(d.Resolvers, ", "), "those of each gateway's host"))
	if d.PublicName == "" {
		row("public name", "none")
	} else {
		row("public name", fmt.Sprintf("%s:%d", d.PublicName, d.PublicPort))
		row("leads to", dash(joinAddresses(d.PublicAddresses)))
	}
	var servers []string
	otherPort := false
	for _, s := range d.Servers {
		servers, otherPort = append(servers, s.Gateway+" at "+s.Listen), otherPort || !strings.HasSuffix(s.Listen, ":53")
	}
	if len(servers) > 0 {
		row("answered by", strings.Join(servers, ", "))
	}
	if _, parent, _ := strings.Cut(d.PublicName, "."); len(d.Records) > 0 {
		fmt.Fprintf(&b, "\nPut these records into the zone of %s:\n\n    %s\n", parent, strings.Join(d.Records, "\n    "))
		if otherPort {
			b.WriteString("\nResolvers query only port 53: forward it to --dns, UDP and TCP.\n")
		}
	}
	if len(d.Checks) > 0 {
		b.WriteString("\n" + checksText(d.Checks))
	}
	return b.String()
}

func joinAddresses(all []netip.Addr) string {
	text := make([]string, len(all))
	for i, a := range all {
		text[i] = a.String()
	}
	return strings.Join(text, ", ")
}
