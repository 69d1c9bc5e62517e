package devicefile

import (
	"net/netip"
	"strings"
	"testing"

	"gatemesh/cluster/model"
	"gatemesh/node/api/wgquick"
)

func TestAllowedIPs(t *testing.T) {
	parse := func(text string) ([]netip.Prefix, bool) {
		prefixes, withCluster, err := model.ParseAllowedIPs(text)
		if err != nil {
			t.Fatal(err)
		}
		return prefixes, withCluster
	}
	const pool = "100.64.0.0/10"
	for _, c := range []struct{ name, setting, option, own, want string }{
		{"a laptop", "", "", "", ""},
		{"a narrowed one", "10.0.0.0/8", "", "", "10.0.0.0/8"},
		{"by the setting", "cluster,172.16.0.0/12", "", "", "10.20.0.0/16 10.30.0.0/16 " + pool + " 172.16.0.0/12"},
		{"by its option", "172.16.0.0/12", "cluster", "", "10.20.0.0/16 10.30.0.0/16 " + pool},
		{"a branch", "0.0.0.0/0,::/0", "", "10.20.0.0/16", "10.30.0.0/16 " + pool},
		{"a branch within the setting", "10.20.0.0/14", "", "10.20.0.0/16", "10.21.0.0/16 10.22.0.0/15 10.30.0.0/16 " + pool},
		{"a branch with a full tunnel", "", "0.0.0.0/0,fd20::/47", "10.20.0.0/16,fd20::/48", "0.0.0.0/0 fd20:0:1::/48"},
		{"a branch around others", "", "", "10.0.0.0/8,100.0.0.0/8", "10.20.0.0/16 10.30.0.0/16 " + pool},
		{"nothing is left", "", "10.20.1.0/24", "10.20.0.0/16", pool},
		{"gateways stay outside", "", "192.0.2.0/30", "10.20.0.0/16", "192.0.2.0/32 192.0.2.3/32"},
		{"an imported default route", "", "", "0.0.0.0/0,10.20.0.0/16", "10.30.0.0/16 " + pool},
	} {
		r := Routes{Gateways: []netip.Addr{netip.MustParseAddr("192.0.2.1"), {}}}
		f := model.DeviceFile{Endpoint: "192.0.2.2:51820"}
		r.Pool, _ = parse(pool)
		networks, _ := parse("10.20.0.0/16,10.30.0.0/16")
		r.SetNetworks(networks, nil, nil, nil)
		r.Setting, r.SettingCluster = parse(c.setting)
		f.AllowedIPs, f.AllowCluster = parse(c.option)
		own, _ := parse(c.own)
		if got := strings.ReplaceAll(wgquick.Join(r.allowedIPs(f, model.Unmapped(own)), false), ",", ""); got != c.want {
			t.Errorf("%s: %q, want %q", c.name, got, c.want)
		}
	}
}
