package cli

import (
	"fmt"
	"io"
	"net/netip"
	"path/filepath"
	"strings"

	"github.com/urfave/cli/v2"

	"gatemesh/node"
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
			return ask(c, func(s api.Service) error {
				a, err := s.Authority(c.Context)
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

// adminFlags are those of `gatemesh up` for the admin port.
func adminFlags() []cli.Flag {
	return []cli.Flag{
		&cli.StringFlag{
			Name: "admin", Usage: "`[ADDR]:PORT|off` TCP address of the web page and the API", Value: node.DefaultAdmin,
			EnvVars: env("ADMIN"),
		},
		&cli.StringFlag{
			Name: "admin-cert", Usage: "`FILE` certificate and chain for it in PEM, in place of the cluster's own", Value: "none",
			EnvVars: env("ADMIN_CERT"),
		},
		&cli.StringFlag{Name: "admin-key", Usage: "`FILE` key of that certificate", EnvVars: env("ADMIN_KEY")},
		&cli.StringFlag{
			Name: "admin-domain", Usage: "`NAME` get its certificate by ACME, under the issuer's terms; NAME:443 must lead to it",
			Value: "none", EnvVars: env("ADMIN_DOMAIN"),
		},
		&cli.StringFlag{Name: "admin-acme", Usage: "`URL` ACME directory", Value: letsEncrypt, EnvVars: env("ADMIN_ACME")},
		&cli.StringFlag{
			Name: "admin-url", Usage: "`URL` of the web page at a reverse proxy, for links and redirects; it may have a path",
			Value: "none", EnvVars: env("ADMIN_URL"),
		},
		&cli.StringFlag{
			Name: "trusted-proxy", Usage: "`ADDR[/BITS],…` reverse proxies whose X-Forwarded-For names the client of the web page",
			Value: "none", EnvVars: env("TRUSTED_PROXY"),
		},
	}
}

const letsEncrypt = "letsencrypt"

// readAdmin reads adminFlags. Only a port that was asked for has to be free.
func readAdmin(given upSettings, cfg *node.Config) (err error) {
	switch s := given.value("admin", ""); s {
	case "":
		cfg.Admin, cfg.AdminOptional = node.DefaultAdmin, true
	case "off":
	default:
		cfg.Admin = s
	}
	if s := given.value("admin-domain", "none"); s != "none" {
		cfg.AdminDomain = s
	}
	if s := given.value("admin-acme", letsEncrypt); s != letsEncrypt {
		cfg.AdminACME = s
	}
	if s := given.value("admin-url", "none"); s != "none" {
		cfg.AdminURL = s
	}
	if cfg.TrustedProxies, err = parseProxies(given.value("trusted-proxy", "none")); err != nil {
		return err
	}
	if cfg.AdminCert, err = given.path("admin-cert"); err != nil {
		return err
	}
	if cfg.AdminCert != "" || given.forThisStart("admin-key") != "" { // a saved key is of no use without its certificate
		cfg.AdminKey, err = given.path("admin-key")
	}
	return err
}

// parseProxies reads the value of --trusted-proxy.
func parseProxies(list string) (all []netip.Prefix, err error) {
	if list == "none" {
		return nil, nil
	}
	for text := range strings.SplitSeq(list, ",") {
		p, err := netip.ParsePrefix(strings.TrimSpace(text))
		if a, notAddr := netip.ParseAddr(strings.TrimSpace(text)); notAddr == nil {
			p = netip.PrefixFrom(a.Unmap(), a.Unmap().BitLen())
		} else if err != nil {
			return nil, usagef("trusted-proxy %.80q is neither an address nor a prefix", text)
		}
		all = append(all, p)
	}
	return all, nil
}

// path is value for a file; "" for none. What is saved holds in any working directory.
func (s upSettings) path(flag string) (string, error) {
	name := s.value(flag, "none")
	if name == "none" {
		return "", nil
	}
	path, err := filepath.Abs(name)
	if s.saved[flag] == name {
		s.saved[flag] = path
	}
	return path, err
}
