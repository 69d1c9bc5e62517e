package cli

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
	"gatemesh/node/api/wgquick"
)

var networksFlag = &cli.StringFlag{Name: "networks", Usage: "`PREFIXES` networks behind the device (a branch router), each as PREFIX or as a mapping PREFIX=LAN; or none"}

// parseNetworks reads networksFlag for a command that names the given number of devices. It returns nil if the flag was not
// given.
func parseNetworks(c *cli.Context, devices int) ([]api.BranchNetwork, error) {
	switch {
	case !c.IsSet("networks"):
		return nil, nil
	case devices > 1:
		return nil, usagef("--networks is for one device: a network can be behind only one device")
	case c.String("networks") == "none":
		return []api.BranchNetwork{}, nil
	}
	var networks []api.BranchNetwork
	for f := range strings.SplitSeq(c.String("networks"), ",") {
		var p api.BranchNetwork
		if err := p.UnmarshalText([]byte(strings.TrimSpace(f))); err != nil {
			return nil, usagef("--networks: %v", err)
		}
		if !slices.Contains(networks, p) {
			networks = append(networks, p)
		}
	}
	return networks, nil
}

// warnOfOldRoutes lists the devices whose configuration no longer matches the networks. It ignores errors, because the change
// has already been made.
func warnOfOldRoutes(c *cli.Context, s *api.Client) {
	devices, _ := api.ListDevices.Call(c.Context, s, "", api.DeviceQuery{})
	var names []string
	for _, d := range devices {
		if slices.Contains(d.Problems, api.FileOldRoutes) {
			names = append(names, d.Name)
		}
	}
	if len(names) == 0 {
		return
	}
	const few = 5
	if n := len(names); n > few {
		names = append(names[:few], fmt.Sprintf("and %d more, which `gatemesh device list` marks", n-few))
	}
	fmt.Fprintf(c.App.ErrWriter, "These devices have other networks in their files: %s.\n"+
		"hint: renew each with `gatemesh device file NAME --update FILE`, and load it on the device\n", strings.Join(names, ", "))
}

// warnOfDroppedRoutes lists the allowed IPs that the old configuration had and the new one lacks. They may have been added by
// hand.
func warnOfDroppedRoutes(c *cli.Context, old wgquick.File, e api.Enrolment) {
	var dropped []string
	for f := range strings.SplitSeq(old.Peer.Get("AllowedIPs"), ",") {
		p, err := netip.ParsePrefix(strings.TrimSpace(f))
		covers := func(q netip.Prefix) bool { return q.Bits() <= p.Bits() && q.Contains(p.Addr()) }
		if err == nil && e.FollowsNetworks && !slices.ContainsFunc(e.AllowedIPs, covers) {
			dropped = append(dropped, p.String())
		}
	}
	if list := strings.Join(dropped, ","); list != "" {
		fmt.Fprintf(c.App.ErrWriter, "AllowedIPs no longer has all of %s.\nhint: to keep them, give --allowed-ips cluster,%[1]s\n", list)
	}
}
