package tun

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"github.com/google/nftables/userdata"
	"github.com/google/nftables/xt"
	"github.com/mdlayher/netlink"
)

// rulesetTimeout bounds the use of one ruleset: the library waits for answers that a refused batch may never get.
const rulesetTimeout = 5 * time.Second

// ruleset reads the host's nftables by netlink, as far as it is asked and each part once. That takes no process, and
// shows the matches of iptables-nft, of which `nft --json` tells only the names.
type ruleset struct {
	conn   *nftables.Conn
	chains map[objectName][]*nftables.Rule
	sets   map[objectName]set
	err    error // of the first part that could not be read, and counts as empty
}

type objectName struct {
	family      nftables.TableFamily
	table, name string
}

// set is a set or map of nftables. An interval lasts from its element to the next.
type set struct {
	intervals bool
	elements  []nftables.SetElement // ascending
}

func openRuleset() (*ruleset, error) {
	conn, err := nftables.New(nftables.AsLasting(), nftables.WithSockOptions(func(c *netlink.Conn) error {
		return c.SetDeadline(time.Now().Add(rulesetTimeout))
	}))
	if err != nil {
		return nil, fmt.Errorf("read nftables: %w", err)
	}
	return &ruleset{conn: conn, chains: map[objectName][]*nftables.Rule{}, sets: map[objectName]set{}}, nil
}

func (s *ruleset) close() { _ = s.conn.CloseLasting() } // nothing is pending

// forwardChains returns the chains through which the kernel passes every forwarded IP packet of their family,
// except those of gateways.
func (s *ruleset) forwardChains() []*nftables.Chain {
	chains, err := s.conn.ListChains()
	s.fail("chains", err)
	return slices.DeleteFunc(chains, func(c *nftables.Chain) bool {
		if familyNames[c.Table.Family] == "" || isGatewayTable(c.Table) || c.Hooknum == nil || *c.Hooknum != *nftables.ChainHookForward {
			return true
		}
		table, err := s.conn.ListTableOfFamily(c.Table.Name, c.Table.Family)
		s.fail("table "+c.Table.Name, err)
		const dormant = 1 | 1<<24 // the library reads the flags in the host's byte order
		return err != nil || table.Flags&dormant != 0
	})
}

func (s *ruleset) rules(t *nftables.Table, chain string) []*nftables.Rule {
	key := objectName{t.Family, t.Name, chain}
	if _, ok := s.chains[key]; !ok {
		rules, err := s.conn.GetRules(t, &nftables.Chain{Name: chain})
		s.fail("chain "+chain, err)
		s.chains[key] = rules
	}
	return s.chains[key]
}

func (s *ruleset) set(t *nftables.Table, name string) set {
	key := objectName{t.Family, t.Name, name}
	found, ok := s.sets[key]
	if ok {
		return found
	}
	head, err := s.conn.GetSetByName(t, name)
	if err == nil {
		found.intervals = head.Interval
		found.elements, err = s.conn.GetSetElements(head)
	}
	s.fail("set "+name, err)
	slices.SortFunc(found.elements, func(a, b nftables.SetElement) int {
		if a.IntervalEnd { // before the interval that begins there
			return cmp.Or(bytes.Compare(a.Key, b.Key), -1)
		}
		return cmp.Or(bytes.Compare(a.Key, b.Key), 1)
	})
	s.sets[key] = found
	return found
}

func (s *ruleset) fail(what string, err error) {
	if err != nil && s.err == nil {
		s.err = fmt.Errorf("read nft %s: %w", what, err)
	}
}

var familyNames = map[nftables.TableFamily]string{
	nftables.TableFamilyINet: "inet", nftables.TableFamilyIPv4: "ip", nftables.TableFamilyIPv6: "ip6",
}

// chainName names a chain the way nft does.
func chainName(c *nftables.Chain) string {
	return familyNames[c.Table.Family] + " " + c.Table.Name + " " + c.Name
}

func commentData(text string) []byte { return userdata.AppendString(nil, userdata.TypeComment, text) }

// hasComment reports whether a rule has a comment, as nft or iptables-restore writes it. It does not decode the rule's
// user data, in which programs put what they like.
func hasComment(r *nftables.Rule, text string) bool {
	for _, e := range r.Exprs {
		if m, ok := e.(*expr.Match); ok {
			if c, ok := m.Info.(*xt.Comment); ok && string(*c) == text {
				return true
			}
		}
	}
	return bytes.Contains(r.UserData, commentData(text))
}
