package kernel

import (
	"fmt"
	"log/slog"

	"github.com/google/nftables"

	"gatemesh/vpn/conntrack"
	"gatemesh/vpn/host"
	"gatemesh/vpn/host/nft"
)

// The kernel keeps its NAT mappings while no gateway runs, but applies them only as long as some table has a NAT chain.
// Without such a chain, the host answers a server's segments with resets. With it, and without the tunnel's routes, the
// host would send the replies for devices out by its default route.
//
// So a gateway that stops leaves a small table behind, with an empty NAT chain and with replyRules. A gateway that is
// killed leaves its whole table, which has both. The rules match only flows with the label [conntrack.Translated].

// connectionsTable is the table that stays. No interface can give a gateway's table this name.
var connectionsTable = nft.Table{
	Name:   nft.GatewayPrefix + "-open-connections",
	Chains: []nftables.Chain{postroutingChain, forwardChain, replyChain},
	Rules:  replyRules(),
}

// tunnelledElsewhere is the conntrack label of a translated flow whose device now sends through another interface, such
// as that of wg-quick. The rules cannot tell such a tunnel from an uplink until the device has sent a packet of the
// flow through the tunnel.
const tunnelledElsewhere conntrack.Label = 109

// replyRules returns the rules that drop the replies of translated flows unless they go into a tunnel.
func replyRules() (l nft.Rules) {
	l.Add(forwardChain.Name, "translated flows outside the tunnel",
		betweenOtherLinks, nft.HasLabel(conntrack.Translated), nft.Jump(replyChain.Name))
	l.Add(replyChain.Name, "from another tunnel", nft.CtOriginal, nft.SetLabel(tunnelledElsewhere))
	l.Add(replyChain.Name, "of another tunnel", nft.HasLabel(tunnelledElsewhere), nft.Return)
	l.Add(replyChain.Name, "no tunnel for the reply", nft.Counter, nft.Drop)
	return l
}

// Clean removes what a gateway that was stopped or killed has left in the calling thread's network namespace. That ends
// the connections that waited for the gateway. stateDir is the gateway's Config.StateDir. Gateways that run are not
// affected. Clean does nothing if this process could not open a Dataplane.
func Clean(stateDir string, log *slog.Logger) error {
	if Available() != nil {
		return nil
	}
	c := Config{StateDir: stateDir, Log: log}
	config := host.Config{Shared: nft.GatewayPrefix, Record: c.recordPath(), Log: log}
	if err := host.Clean(config, c.plan, conntrack.Table{}.DeleteTranslated); err != nil {
		return fmt.Errorf("clean up after a stopped gateway: %w", err)
	}
	return nil
}
