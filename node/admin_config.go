package node

import (
	"cmp"
	"net"
	"net/netip"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"gatemesh/cluster"
	"gatemesh/mesh"
	"gatemesh/node/admin/certificate"
	"gatemesh/node/api"
	"gatemesh/node/membership"
)

// validateAdmin checks and normalizes the options of the admin port.
func (c *Config) validateAdmin() error {
	if c.Admin == "" {
		c.AdminCert, c.AdminKey, c.AdminDomain, c.AdminURL = "", "", "", ""
		return nil
	}
	host, port, err := membership.SplitPort(c.Admin)
	_, notAddr := netip.ParseAddr(host)
	domain, valid := cluster.CertificateName(c.AdminDomain)
	directory, notURL := url.Parse(c.AdminACME)
	switch {
	case err != nil || port == 0 || host != "" && host != "localhost" && notAddr != nil:
		return api.Hintf("use --admin "+DefaultAdmin+", --admin ADDRESS:PORT or --admin off",
			"admin address %.80q is not [ADDR]:PORT", c.Admin)
	case (c.AdminCert == "") != (c.AdminKey == ""):
		return api.Hintf("give both; they may name the same file", "--admin-cert and --admin-key must be given together")
	case c.AdminCert != "" && c.AdminDomain != "":
		return api.Hintf("add --admin-cert none or --admin-domain none", "--admin-cert and --admin-domain exclude each other")
	case c.AdminDomain != "" && (!valid || !strings.Contains(domain, ".") || net.ParseIP(domain) != nil):
		return api.Hintf("use one such as vpn.example.com", "--admin-domain %.80q is not a domain name", c.AdminDomain)
	case c.AdminACME != "" && (notURL != nil || directory.Scheme != "https" || directory.Host == ""):
		return api.Hintf("use one such as https://ca.example.com/acme/directory, or letsencrypt", "--admin-acme is not an https URL")
	}
	c.Admin, c.AdminDomain = net.JoinHostPort(host, strconv.Itoa(int(port))), domain
	return c.validateProxy()
}

// adminURLForm matches a valid AdminURL. A matching path needs no escaping.
var adminURLForm = regexp.MustCompile(`^https://[\w.:\[\]-]+(/[\w-][\w.-]*)*$`)

// validateProxy checks AdminURL and TrustedProxies, and removes a final slash from the URL.
func (c *Config) validateProxy() error {
	if slices.ContainsFunc(c.TrustedProxies, func(p netip.Prefix) bool { return p.Bits() <= 0 }) {
		return api.Hintf("name the addresses of the proxies", "--trusted-proxy would let every client choose its address")
	}
	if c.AdminURL == "" {
		return nil
	}
	c.AdminURL = strings.TrimSuffix(c.AdminURL, "/")
	switch u := c.adminURL(); {
	case u == nil || len(c.AdminURL) > 512 || !adminURLForm.MatchString(c.AdminURL):
		return api.Hintf("use one such as https://vpn.example.com or https://example.com/vpn", "--admin-url is not https://HOST[:PORT][/PATH]")
	case strings.HasPrefix(u.Path+"/", "/api/"):
		return api.Hintf("choose another path", "the path of --admin-url cannot begin with /api, which is reserved for the API")
	}
	return nil
}

// adminURL returns the parsed AdminURL, or nil if it is unset or malformed.
func (c *Config) adminURL() *url.URL {
	u, err := url.Parse(c.AdminURL)
	if err != nil || u.Hostname() == "" {
		return nil
	}
	return u
}

// probeAdminPort runs before the gateway joins a cluster. It fails if the certificate files are invalid, or if an explicitly
// configured port is in use. A missing address is no error: DHCP, the tunnel or a virtual address may add it later.
func probeAdminPort(cfg *Config) error {
	if cfg.AdminCert != "" {
		if err := (certificate.Files{Cert: cfg.AdminCert, Key: cfg.AdminKey}).Check(cfg.Now()); err != nil {
			return err
		}
	}
	if cfg.Admin == "" || cfg.AdminOptional {
		return nil
	}
	l, err := cmp.Or(cfg.Network, mesh.System).Listen(cfg.Admin)
	switch {
	case isAddressMissing(err):
		return nil
	case err != nil:
		return portInUse("TCP", cfg.Admin, "--admin", err)
	}
	return l.Close()
}

// adminAddress returns the host and port for the admin URL, given a valid listen address and the host's own address.
func adminAddress(listen string, own netip.Addr) (host string, port uint16) {
	host, port, _ = membership.SplitPort(listen)
	switch a, _ := netip.ParseAddr(host); {
	case host != "" && !a.IsUnspecified():
		return host, port
	case own.IsGlobalUnicast() || own.Is4() && own.IsLinkLocalUnicast(): // browsers reject IPv6 zones in URLs
		return own.String(), port
	}
	return "localhost", port
}
