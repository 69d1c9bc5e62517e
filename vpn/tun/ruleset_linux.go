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

// rulesetTimeout limits the lifetime of a ruleset, because the library may wait forever for replies to a rejected batch.
const rulesetTimeout = 5 * time.Second

// ruleset reads the host's nftables lazily over netlink and caches each part. Unlike `nft --json`, this needs no subprocess and
// shows the parameters of iptables-nft matches.
type ruleset struct {
	conn   *nftables.Conn
	chains map[objectName][]*nftables.Rule
	sets   map[objectName]set
	err    error // first read error; unreadable parts count as empty
}

type objectName struct {
	family      nftables.TableFamily
	table, name string
}

// set is an nftables set or map. An interval extends from its element to the next element.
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

// forwardChains returns the active IP base chains on the forward hook, except those in gateways' tables.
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
		if a.IntervalEnd { // sort an interval's end before the start of the next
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

// chainName formats a chain's name like nft.
func chainName(c *nftables.Chain) string {
	return familyNames[c.Table.Family] + " " + c.Table.Name + " " + c.Name
}

func commentData(text string) []byte { return userdata.AppendString(nil, userdata.TypeComment, text) }

// hasComment reports whether a rule has the given comment, in the format of nft or iptables-restore. It searches the rule's user
// data without decoding it, because other programs store arbitrary bytes there.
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
