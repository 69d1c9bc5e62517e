package host

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
)

// dnsPlan is the DNS configuration for the tunnel. A plan without servers leaves the host's DNS unchanged.
type dnsPlan struct {
	servers   []netip.Addr
	domains   []string
	allNames  bool // send all queries to servers, not only those for domains
	exclusive bool // do not keep the host's servers in resolv.conf as a fallback
}

// planDNS returns the DNS plan for s. It uses only servers that are reached through the tunnel: an address in a local subnet may
// belong to an untrusted host.
//
// As with wg-quick, search domains do not restrict which queries go to the servers, which may serve other internal zones. Only a
// domain with "~" enables split DNS.
func planDNS(s Settings, local []netip.Prefix) dnsPlan {
	servers := slices.DeleteFunc(slices.Clone(s.DNS), func(a netip.Addr) bool { return !s.Reaches(a) || containsAddr(local, a) })
	if len(servers) == 0 {
		return dnsPlan{}
	}
	fullTunnel := slices.ContainsFunc(s.Routes, func(p netip.Prefix) bool { return p.Bits() == 0 })
	domains := slices.DeleteFunc(slices.Clone(s.Domains), func(d string) bool { return d == "~." })
	exclusive := fullTunnel || len(domains) == 0 || slices.Contains(s.Domains, "~.")
	split := len(SearchDomains(domains)) < len(domains)
	return dnsPlan{servers: servers, domains: domains, allNames: exclusive || !split, exclusive: exclusive}
}

// scutilScript returns the commands for scutil(8) of macOS that install the plan, or that remove an earlier plan. Search
// domains need a key of their own, since SupplementalMatchDomainsNoSearch applies to a whole key.
func (p dnsPlan) scutilScript() string {
	var matchOnly []string
	for _, domain := range p.domains {
		if name, ok := strings.CutPrefix(domain, "~"); ok {
			matchOnly = append(matchOnly, name)
		}
	}
	if p.allNames {
		matchOnly = append(matchOnly, `""`) // matches all names
	}
	var script strings.Builder
	for noSearch, domains := range [][]string{SearchDomains(p.domains), matchOnly} {
		key := "State:/Network/Service/gatemesh-" + []string{"search", "match"}[noSearch] + "/DNS"
		if len(domains) == 0 {
			fmt.Fprintf(&script, "remove %s\n", key)
			continue
		}
		fmt.Fprintf(&script, "d.init\nd.add ServerAddresses * %s\n", strings.Trim(fmt.Sprint(p.servers), "[]"))
		fmt.Fprintf(&script, "d.add SupplementalMatchDomains * %s\n", strings.Join(domains, " "))
		fmt.Fprintf(&script, "d.add SupplementalMatchDomainsNoSearch # %d\nset %s\n", noSearch, key)
	}
	return script.String()
}

// scutilServers returns the name servers in a DNS dictionary that scutil(8) has printed.
func scutilServers(output string) (servers []netip.Addr) {
	_, list, _ := strings.Cut(output, "ServerAddresses")
	list, _, _ = strings.Cut(list, "}")
	for field := range strings.FieldsSeq(list) {
		if a, err := netip.ParseAddr(field); err == nil {
			servers = append(servers, a)
		}
	}
	return servers
}
