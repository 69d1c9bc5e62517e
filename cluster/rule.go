package cluster

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"sync/atomic"

	"gatemesh/cluster/crdt"
	"gatemesh/internal/prefixmap"
)

// Ref.Kind of rules and of expectations.
const (
	KindRule        = "rule"
	KindExpectation = "expectation"
)

// Limits of a Rulebook.
const (
	MaxRules        = 4000
	MaxExpectations = 500
)

const (
	fieldEnds   = "ends"   // Rule.From and Rule.To, separated by a space
	fieldExpect = "expect" // Rule.Expect
	// fieldRuleDisabled is a set of restrictions. The rule is disabled unless the set is empty.
	fieldRuleDisabled = "disabled"
	// fieldRuleID is written to a device when a rule first names it. It survives a restore. A device that is added later
	// does not inherit it, even with the name and the DeviceID of a removed device. If its creation time is the same as well,
	// it gets the same value when a rule first names it.
	fieldRuleID = "rule-id"
)

var ruleFields = []field{
	{name: fieldEnds, flags: public},
	{name: fieldExpect, flags: public | conflicts},
	{name: DetailNote, flags: public | conflicts, text: detailText},
}

var (
	_ = declare(kind{name: KindRule, fields: append([]field{
		{name: existence, flags: revokes}, {name: fieldRuleDisabled, flags: public | restricts | lasting},
	}, ruleFields...)})
	_ = declare(kind{name: KindExpectation, fields: ruleFields})
)

// Verdict is what happens to a flow.
type Verdict string

// The verdicts.
const (
	Allow Verdict = "allow"
	Deny  Verdict = "deny"
)

// Rule allows the flows from the source selector (From) to the destination selector (To). If the Expect field is set, the Rule
// is an expectation instead. An expectation allows nothing, and only asserts which verdict the rules give for these flows.
type Rule struct {
	// ID is 32 hex digits derived from the two selectors. So if two gateways write the same rule, the result is one rule.
	ID       string
	From, To Selector // source and destination; only the destination has ports
	Note     string
	Expect   Verdict
	// Disabled is set for a rule that is kept but allows nothing. The rule still reserves the tags and addresses that it names.
	// An expectation cannot be disabled.
	Disabled bool
}

// NewRule returns a rule, or an expectation if expect is set. Device and user selectors must already be resolved to an ID.
func NewRule(from, to Selector, note string, expect Verdict) (Rule, error) {
	r := Rule{From: from, To: to, Note: note, Expect: expect}
	if err := new(Details).parseNote(note); err != nil {
		return r, fmt.Errorf("note: %w", err)
	}
	switch {
	case len(from.Ports) > 0:
		return r, errors.New("only the destination can have ports")
	case expect != "" && expect != Allow && expect != Deny:
		return r, fmt.Errorf("%.20q is neither allow nor deny", expect)
	}
	h := sha256.New()
	for _, s := range []Selector{from, to} {
		if (s.Kind == SelectDevice && s.Device == "") || (s.Kind == SelectUser && s.Person == "") {
			return r, fmt.Errorf("%s %q: %w", s.Kind, s.Name, ErrNotFound)
		}
		if s.Device != "" || s.Person != "" {
			s.Name = ""
		}
		fmt.Fprintln(h, r.kind(), s)
	}
	r.ID = hex.EncodeToString(h.Sum(nil)[:16])
	return r, nil
}

func (r Rule) kind() string {
	if r.Expect != "" {
		return KindExpectation
	}
	return KindRule
}

func isRuleID(s string) bool { return len(s) == 32 && strings.Trim(s, "0123456789abcdef") == "" }

// RuleIDOrNew returns the device's RuleID or, if it has none yet, the RuleID that it will get when a rule first names it. The
// result is the same at every gateway.
func (d Device) RuleIDOrNew() string {
	id := cmp.Or(d.ID, DeviceID(d.Key)) // a planned device has no ID yet
	sum := sha256.Sum256(append(id[:], formatTime(d.Created)...))
	return cmp.Or(d.RuleID, hex.EncodeToString(sum[:16]))
}

func ruleIDOf(e *entity) string {
	if id := string(e.Value(fieldRuleID)); isRuleID(id) {
		return id
	}
	return ""
}

// SelectableDevices returns the keys of the devices that may have Tags, an owner or a RuleID.
func (s *Store) SelectableDevices() []Key {
	return s.DevicesWhere(func(d *DeviceRecord) bool { return d.Tags != "" || d.OwnerID != "" || d.RuleID != "" })
}

// Rulebook holds the defaults, rules and expectations.
type Rulebook struct {
	Defaults
	Rules, Expectations []Rule   // the oldest first
	Unreadable          []string // IDs of entries that this version cannot decode; they allow nothing
}

// Rulebook returns defaults, rules and expectations of one committed state.
func (s *Store) Rulebook() (b Rulebook, err error) {
	created := map[string]uint64{}
	err = s.View(func(txn snapshot) error {
		read := func(kind string, into *[]Rule) error {
			return crdt.EachOf(txn, kind, func(id []byte, e *entity) error {
				if !e.Alive() {
					return nil
				}
				if r, ok := decodeRule(kind, id, e); ok {
					*into, created[r.ID] = append(*into, r), e.Generation()
				} else {
					b.Unreadable = append(b.Unreadable, hex.EncodeToString(id))
				}
				return nil
			})
		}
		b.Defaults, err = readDefaults(txn)
		if err != nil {
			return err
		}
		if err := read(KindRule, &b.Rules); err != nil {
			return err
		}
		return read(KindExpectation, &b.Expectations)
	})
	for _, rules := range [][]Rule{b.Rules, b.Expectations} {
		slices.SortStableFunc(rules, func(a, b Rule) int { return cmp.Compare(created[a.ID], created[b.ID]) })
	}
	return b, err
}

// decodeRule decodes a rule. It rejects a rule with an unknown field, because the field might restrict the rule.
func decodeRule(kind string, id []byte, e *entity) (Rule, bool) {
	if slices.ContainsFunc(e.Cells, func(c cell) bool { return kinds[kind].field(c.Field).name != crdt.BaseField(c.Field) }) {
		return Rule{}, false
	}
	a, b, _ := strings.Cut(string(e.Value(fieldEnds)), " ")
	from, err := ParseSelector(a)
	if err != nil {
		return Rule{}, false
	}
	to, err := ParseSelector(b)
	if err != nil {
		return Rule{}, false
	}
	r, err := NewRule(from, to, detailsOf(e).Note, Verdict(e.Value(fieldExpect)))
	if err != nil {
		return Rule{}, false
	}
	r.Disabled = e.Elements(fieldRuleDisabled) != nil
	return r, r.kind() == kind && r.ID == hex.EncodeToString(id)
}

// RuleChange is a change of the Rulebook.
type RuleChange struct {
	Put      []Rule   // rules created with NewRule; an existing rule gets the new Note, Expect and Disabled
	Remove   []string // IDs
	Defaults          // "": unchanged
	Named    []Key    // devices that the rules in Put refer to and that have no RuleID yet
}

// With returns the Rulebook after a change.
func (b Rulebook) With(c RuleChange) Rulebook {
	put, removed := map[string]Rule{}, map[string]bool{}
	for _, r := range c.Put {
		put[r.ID] = r
	}
	for _, id := range c.Remove {
		removed[id] = true
	}
	after := Rulebook{Defaults: b.Defaults.with(c.Defaults)}
	after.Unreadable = filter(b.Unreadable, func(id string) bool { return !removed[id] })
	for _, r := range slices.Concat(b.Rules, b.Expectations, c.Put) {
		if removed[r.ID] {
			continue
		}
		if is, ok := put[r.ID]; ok {
			r, removed[r.ID] = is, true // skip later duplicates
		}
		if r.Expect == "" {
			after.Rules = append(after.Rules, r)
		} else {
			after.Expectations = append(after.Expectations, r)
		}
	}
	return after
}

// ChangeRules applies a change. A large change takes several transactions, ordered so that flows allowed both before and after
// are never interrupted. Errors: ErrNotFound (wrapped) for a device.
func (s *Store) ChangeRules(ctx context.Context, c RuleChange) error {
	return s.updateAll(ctx, c.steps())
}

func (c RuleChange) steps() []step {
	steps := append(stepsFor(c.Named, (*tx).putRuleID), stepsFor(c.Put, (*tx).putRule)...)
	if c.Defaults != (Defaults{}) || len(c.Put) > 0 { // store the defaults with any rule; otherwise an import could leave the rules without effect
		steps = append(steps, func(t *tx) error { return t.putDefaults(c.Defaults) })
	}
	return append(steps, stepsFor(c.Remove, (*tx).removeRule)...)
}

func (t *tx) putRuleID(key Key) error {
	r, e, err := deviceWithKey(t, key)
	if err != nil {
		return err
	}
	return t.PutChanged(r, map[string][]byte{fieldRuleID: []byte(claimedDevice(r, e).RuleIDOrNew())})
}

func (t *tx) putRule(r Rule) error {
	id, err := hex.DecodeString(r.ID)
	if err != nil {
		return err
	}
	at := crdt.RefOf(r.kind(), id)
	if err := t.Create(at); err != nil {
		return err
	}
	err = t.PutChanged(at, map[string][]byte{
		fieldEnds: fmt.Append(nil, r.From, r.To), fieldExpect: []byte(r.Expect), DetailNote: []byte(r.Note),
	})
	if err != nil || r.Expect != "" {
		return err
	}
	return t.PutElements(at, fieldRuleDisabled, strings.Fields(flagText(r.Disabled))...)
}

func (t *tx) removeRule(text string) error {
	id, err := hex.DecodeString(text)
	if err != nil {
		return err
	}
	if err := t.Delete(crdt.RefOf(KindRule, id)); err != nil {
		return err
	}
	return t.Delete(crdt.RefOf(KindExpectation, id))
}

// Settings that make up the Defaults. Administrators change them with the rules, not as AdminSettings.
const (
	settingDefaultDevices  = "default-devices"
	settingDefaultNetworks = "default-networks"
)

// Defaults are the verdicts for flows that no rule allows. The zero value means that no defaults are set. A cluster is in that
// state if it imported a WireGuard server before it had any rule. The server's clients can then still reach each other and all
// networks.
type Defaults struct {
	Devices  Verdict // for flows between devices, including the networks behind them
	Networks Verdict // for flows from devices and their networks to networks behind gateways, and back from routed networks
}

// FirstDefaults are the defaults of a new cluster.
var FirstDefaults = Defaults{Devices: Deny, Networks: Allow}

// Unset reports whether there are no defaults.
func (d Defaults) Unset() bool { return d == Defaults{} }

// with returns d, overridden by the non-empty fields of the argument. If the argument sets one default and the other default is
// still empty, the empty default becomes Allow.
func (d Defaults) with(set Defaults) Defaults {
	if set.Unset() {
		return d
	}
	return Defaults{cmp.Or(set.Devices, d.Devices, Allow), cmp.Or(set.Networks, d.Networks, Allow)}
}

func isDefault(setting string) bool {
	return setting == settingDefaultDevices || setting == settingDefaultNetworks
}

// Defaults returns the defaults of [Store.Rulebook], without reading the rules.
func (s *Store) Defaults() Defaults { return must(readDefaults(s.config.Load())) }

// DefaultsAfterImport returns the defaults that would apply after an import. The result is the zero value unless a rule or a
// default has been written.
func (s *Store) DefaultsAfterImport() Defaults {
	return must(readDefaultsOver(s.config.Load(), Defaults{}))
}

func readDefaults(r reader) (Defaults, error) {
	_, imported, err := readSetting(r, SettingImport)
	if err != nil {
		return Defaults{}, err
	}
	if imported {
		return readDefaultsOver(r, Defaults{})
	}
	return readDefaultsOver(r, FirstDefaults)
}

// readDefaultsOver returns d overridden by the stored defaults. An unknown value counts as Deny.
func readDefaultsOver(r reader, d Defaults) (Defaults, error) {
	devices, err := readDefault(r, settingDefaultDevices)
	if err != nil {
		return Defaults{}, err
	}
	networks, err := readDefault(r, settingDefaultNetworks)
	if err != nil {
		return Defaults{}, err
	}
	return d.with(Defaults{devices, networks}), nil
}

// readDefault returns the verdict that a setting stores, or "" if the setting is absent.
func readDefault(r reader, name string) (Verdict, error) {
	value, ok, err := readSetting(r, name)
	switch {
	case err != nil || !ok:
		return "", err
	case Verdict(value) == Allow:
		return Allow, nil
	}
	return Deny, nil
}

// putDefaults stores both defaults, so that a later import changes neither. A Deny wins over a concurrent Allow;
// see defaultVerdict.
func (t *tx) putDefaults(set Defaults) error {
	was, err := readDefaults(t)
	if err != nil {
		return err
	}
	is := was.with(set)
	if is.Unset() {
		return nil
	}
	return t.setSettings(map[string][]byte{settingDefaultDevices: []byte(is.Devices), settingDefaultNetworks: []byte(is.Networks)})
}

// ruleIndex tracks the addresses that rules name. Allocation skips these addresses, so that a new device does not inherit the access
// that a rule grants to an address. The index is in memory only; loadRuleIndex builds it.
type ruleIndex struct {
	named  atomic.Pointer[namedPrefixes]
	byRule map[string][]netip.Prefix // by ID; only the committer changes it
}

// namedPrefixes is the immutable set of prefixes that rules name.
type namedPrefixes struct{ prefixes prefixmap.Map[netip.Prefix] }

// singlesOut reports whether a rule names the address specifically, and returns the rule's prefix. The parameter pool is the
// prefix from which addresses of that family are allocated. A rule's prefix that covers the whole pool does not count, because
// such a rule applies to every new device. The receiver may be nil.
func (n *namedPrefixes) singlesOut(a netip.Addr, pool netip.Prefix) (_ netip.Prefix, ok bool) {
	if n == nil {
		return netip.Prefix{}, false
	}
	p, ok := n.prefixes.Lookup(a)
	return p, ok && (p.Bits() > pool.Bits() || !p.Contains(pool.Addr()))
}

// NamedByRules returns a function that reports whether a rule names an address, alone or in a prefix that does not cover the
// whole allocation prefix. Such an address is never allocated. Errors: those of Pool.
func (s *Store) NamedByRules() (func(netip.Addr) bool, error) {
	pool, err := s.Pool()
	if err != nil {
		return nil, err
	}
	named := s.ruleIndex.named.Load()
	return func(a netip.Addr) bool {
		prefix := pool.Prefixes[0]
		if a.Is6() {
			prefix = pool.ULA
		}
		_, is := named.singlesOut(a, prefix)
		return is
	}, nil
}

func (s *Store) loadRuleIndex() error {
	x := &s.ruleIndex
	x.byRule = map[string][]netip.Prefix{}
	err := s.Each(KindRule, func(id []byte, e *entity) error {
		x.note(id, e)
		return nil
	})
	x.publish()
	return err
}

// follow updates the index with the rules changed by a commit.
func (x *ruleIndex) follow(changes []crdt.ChangedEntity) {
	stale := false
	for _, c := range changes {
		if !isDevice(c.Ref) && c.Ref.Kind() == KindRule {
			x.note(c.Ref.ID(), c.Entity)
			stale = true
		}
	}
	if stale {
		x.publish()
	}
}

// note records the prefixes of a rule. e may be nil.
func (x *ruleIndex) note(id []byte, e *entity) {
	delete(x.byRule, string(id))
	if e == nil || !e.Alive() {
		return
	}
	r, _ := decodeRule(KindRule, id, e)
	for _, end := range []Selector{r.From, r.To} {
		if end.Kind == SelectPrefix {
			x.byRule[string(id)] = append(x.byRule[string(id)], end.Prefix)
		}
	}
}

func (x *ruleIndex) publish() {
	n := new(namedPrefixes)
	for _, prefixes := range x.byRule {
		for _, p := range prefixes {
			n.prefixes.Insert(p, p.Masked())
		}
	}
	x.named.Store(n)
}
