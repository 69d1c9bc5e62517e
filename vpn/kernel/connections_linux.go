package kernel

import (
	"errors"
	"fmt"
	"log/slog"
	"slices"

	"github.com/google/nftables"

	"gatemesh/vpn/conntrack"
)

// The kernel keeps its NAT mappings while no gateway runs, but applies them only as long as some table has a NAT chain. Without
// such a chain, the host answers a server's segments with resets. With it, and without the tunnel's routes, the host would send
// the replies for devices out by its default route.
//
// So a gateway that stops leaves a small table behind, with an empty NAT chain and with replyRules. A gateway that is killed leaves
// its whole table, which has both. The rules match only flows with the label [conntrack.Translated].

// connectionsTable is the table that stays. No interface can give a gateway's table this name.
var connectionsTable = &nat{table: "gatemesh-open-connections"}

// tunnelledElsewhere is the conntrack label of a translated flow whose device now sends through another interface, such as that of
// wg-quick. The rules cannot tell such a tunnel from an uplink until the device has sent a packet of the flow through the tunnel.
const tunnelledElsewhere conntrack.Label = 109

// replyRules returns the rules that drop the replies of translated flows unless they go into a tunnel.
func replyRules() (l ruleList) {
	l.add(forwardChain.Name, "translated flows outside the tunnel", betweenOtherLinks, hasLabel(conntrack.Translated), jump(replyChain.Name))
	l.add(replyChain.Name, "from another tunnel", ctOriginal, setLabel(tunnelledElsewhere))
	l.add(replyChain.Name, "of another tunnel", hasLabel(tunnelledElsewhere), returnToCaller)
	l.add(replyChain.Name, "no tunnel for the reply", counter, drop)
	return l
}

func connectionsBatch() *batch {
	b := &batch{table: connectionsTable.table}
	b.deleteTable()
	b.addTable()
	b.addChain(postroutingChain)
	b.addChain(forwardChain)
	b.addChain(replyChain)
	for _, r := range replyRules() {
		b.addRule(r)
	}
	return b
}

// keepConnections writes connectionsTable if a translated connection is open, and removes the table otherwise. It must be called
// before a gateway's table is removed. A failure costs only those connections, so it is logged.
func keepConnections(log *slog.Logger) {
	open, err := conntrack.Table{}.HasTranslated()
	if open {
		err = connectionsBatch().commit()
	} else if err == nil { // another gateway of this host may have written the table
		err = connectionsTable.remove()
	}
	if err != nil {
		log.Warn("cannot keep the NAT of open connections", "error", err)
	}
}

// Clean removes what a gateway that was stopped or killed has left in the calling thread's network namespace. That ends the
// connections that waited for the gateway. stateDir is the gateway's Config.StateDir. Gateways that run are not affected. Clean does
// nothing if this process could not open a Dataplane.
func Clean(stateDir string, log *slog.Logger) error {
	if Available() != nil {
		return nil
	}
	if err := clean(Config{StateDir: stateDir, Log: log}); err != nil {
		return fmt.Errorf("clean up after a stopped gateway: %w", err)
	}
	return nil
}

func clean(c Config) error {
	ns, err := lockNamespace(lockTimeout)
	if err != nil {
		return err
	}
	defer ns.unlock()
	running, err := gatewayLinks()
	if err != nil {
		return err
	}
	left := readLeftovers(c, ns)
	if !slices.ContainsFunc(running, func(n gatewayLink) bool { return n.link.Attrs().Name == left.Interface }) {
		_, err = undoLeftovers(c, left, running, left.Isolated)
	}
	if err = errors.Join(err, connectionsTable.remove()); len(running) > 0 {
		return err
	}
	if err == nil && left.Interface == "" {
		err = warnOfOtherTables(c)
	}
	return errors.Join(err, conntrack.Table{}.DeleteTranslated())
}

// warnOfOtherTables logs a table of a killed gateway whose record is not in c.StateDir. The table must stay, because the table may be
// all that keeps the host from forwarding for anybody.
func warnOfOtherTables(c Config) error {
	s, err := openRuleset()
	if err != nil {
		return err
	}
	defer s.close()
	tables, err := s.conn.ListTablesOfFamily(nftables.TableFamilyINet)
	if err != nil {
		return fmt.Errorf("list nft tables: %w", err)
	}
	if i := slices.IndexFunc(tables, isGatewayTable); i >= 0 {
		c.Log.Warn("the nft table of a gateway with another data directory stays", "table", tables[i].Name, "data", c.StateDir)
	}
	return nil
}
