package cluster

import (
	"cmp"
	"encoding/hex"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"gatemesh/cluster/crdt"
	"gatemesh/cluster/model"
)

// A kind declares one type of entity to the store. Replication, the audit log, conflicts, the review of an evicted
// gateway's writes, configuration files, backups, diagnostics and subscriber notifications follow from the declaration.
// Each kind is declared in the file that reads and writes it.
type kind struct {
	crdt.Kind // replication rules; the function declare completes Flags, NotSetAside and NotRestored

	name string

	// How it merges. By default the later write of each field wins, and an addition wins over a concurrent removal.
	fields  []field       // the first matching entry applies; an undeclared field has no flags, so it is secret
	flags   crdt.Flags    // flags for all fields, even undeclared ones: unaudited or unreviewed
	removal *removalRules // nil unless a removal by hand wins

	// Each of these must be given; see [Declarations].

	// noun is what the audit log calls an entity.
	noun string
	// protections says what loosens an entity in the state e, always in the same order; see by_hand.go. It returns nil
	// for an entity that does not exist, unless its absence is protected.
	protections func(t *tx, id []byte, e *entity) ([]protected, error)
	// mayRevoke implements [Outcome.MayRevoke] for one entity.
	mayRevoke func(was, is *entity) bool
	// backup says what a backup restores.
	backup *backupRule
	// private adds what diagnostics must hide of an entity, which may be deleted.
	private *privateRule

	internal   bool // see declareInternal
	automatic  bool // gateways write it on their own, so IsConfigured ignores it
	silent     bool // subscribers are not notified
	inSnapshot bool // a configSnapshot has it

	decidesFlows bool // a Job may write it, and the access rules read it; see undo.go

	// The functions may be nil.

	// idText formats an ID; the default is hex.
	idText func(id []byte) string
	// currentID returns the text by which users know an existing entity, if that may differ from its ID.
	currentID func(*entity) string
	// flagsOf returns further flags for the declared fields of one entity.
	flagsOf func(id string) crdt.Flags
	// title returns the display name of an entity; the default is the field "name", if that is public.
	title func(id []byte, e *entity) string
	// audit adjusts the audit record of a change. When it is called, the record's Object field holds the noun and the
	// entity's title; the ID is appended afterwards. Action and Object must read as an order, such as "admit gateway
	// gw3". Setting Action to "" drops the record.
	audit func(rec *AuditRecord, id []byte, was, is *entity)
	// isRevocation reports whether a cell of a field with the flag "revokes" may revoke access. By default each does,
	// unless it belongs to the creation of its entity.
	isRevocation func(id []byte, c *cell) bool
	// index updates local indexes at the end of each transaction that has changed an entity.
	index func(*tx, ref) error
}

// existence is the field name of the generation cell, which creates and deletes an entity.
const existence = ""

// A field declares one field of a kind. Its value is secret unless the flag "public" is set.
type field struct {
	name  string // a final * matches any text; a set (see package crdt) is declared like any other field
	flags crdt.Flags
	label string             // name shown in conflicts and reviews; if empty, the cell's field name is shown
	text  func(*cell) string // formats a public value; if nil, the value is shown as it is
	// disabledBy is, in a set that restricts, the element that disables the entity; "": none does.
	disabledBy string
	// inWords replaces the IDs and numbers in the text of a value, for the audit log. It may be nil.
	inWords func(t *tx, text string) string
}

// Flags of fields.
const (
	public     = crdt.FirstFreeFlag << iota // the audit log and conflicts show the value
	revokes                                 // a change may revoke access, see MissingRevocations
	unaudited                               // the audit log leaves out changes
	unreviewed                              // Review leaves out changes
	// the elements of the set only take access away, so a removal revokes nothing
	narrows
	// each write of the field also records the value in a set that restricts, and the set decides
	mirrored
	// the creation of the entity gives access; or the field is a list, separated by spaces, of which each entry does
	grants

	// for fields that administrators set, not those that gateways report about themselves
	conflicts = crdt.ListConflicts
	// restricts marks a set whose elements take access away. Only a write that has seen an element can remove it.
	restricts = narrows | crdt.Unbounded | revokes
	lasting   = crdt.Lasting // for the sets of an entity that can be deleted and created again
)

// kinds has the declared kinds by name. It does not change after initialisation.
var kinds = map[string]*kind{}

// unknownKind stands for the kinds of newer versions.
var unknownKind = kind{protections: unprotected, mayRevoke: whenDeleted, backup: restoredWithAll, private: nothingPrivate}

// declare adds a kind to kinds.
func declare(k kind) *kind {
	k.Flags = func(name string) crdt.Flags { return k.field(name).flags }
	k.NotSetAside = k.NotSetAside || k.flags&unreviewed != 0
	k.NotRestored = k.backup == neverRestored
	kinds[k.name] = &k
	return &k
}

// declareInternal declares a kind that gateways keep for their own purposes, and that is no part of the configuration.
// Unless k says otherwise, it protects nothing, has nothing private, and only a whole backup restores it.
func declareInternal(k kind) *kind {
	k.internal = true
	k.noun = cmp.Or(k.noun, k.name)
	k.protections = unprotected
	k.mayRevoke = whenDeleted
	k.backup = restoredWithAll
	k.private = cmp.Or(k.private, nothingPrivate)
	return declare(k)
}

// A Declaration describes a declared kind of entity.
type Declaration struct {
	Kind     string
	Internal bool     // gateways keep it for their own purposes
	Restored bool     // a whole backup restores it
	Chosen   bool     // MissingObjects lists it
	Lacks    []string // the parts that the declaration must have, and does not
}

// Declarations returns all kinds of entities, by name.
func Declarations() (all []Declaration) {
	for _, name := range sortedKeys(kinds) {
		k := kinds[name]
		has := map[string]bool{
			"noun":        k.noun != "",
			"protections": k.protections != nil,
			"mayRevoke":   k.mayRevoke != nil,
			"backup":      k.backup != nil,
			"private":     k.private != nil,
		}
		all = append(all, Declaration{
			Kind:     name,
			Internal: k.internal,
			Restored: !k.NotRestored,
			Chosen:   k.backup != nil && k.backup.missing != nil,
			Lacks:    filter(sortedKeys(has), func(part string) bool { return !has[part] }),
		})
	}
	return all
}

func kindOf(r ref) *kind {
	if k := kinds[r.Kind()]; k != nil && k.Fits(r) {
		return k
	}
	return &unknownKind
}

// replicationRules returns what package crdt needs to know of the kinds.
func replicationRules() crdt.Kinds {
	rules := crdt.Kinds{}
	for name, k := range kinds {
		rules[name] = k.Kind
	}
	return rules
}

func (k *kind) ref(id []byte) ref { return crdt.RefOf(k.name, id) }

// field returns the declaration of a field, or the zero value.
func (k *kind) field(name string) field {
	name = crdt.BaseField(name)
	for _, f := range k.fields {
		if prefix, wild := strings.CutSuffix(f.name, "*"); f.name == name || (wild && strings.HasPrefix(name, prefix)) {
			return f
		}
	}
	return field{}
}

// existing returns an entity, or an error that wraps ErrNotFound if it was deleted or never created.
func (k *kind) existing(s source, id []byte) (*entity, error) {
	if len(id) > crdt.MaxID {
		return nil, fmt.Errorf("%s: %w", k.name, model.ErrNotFound)
	}
	e, err := s.Entity(k.ref(id))
	switch {
	case err != nil || e.Alive():
		return e, err
	case k.idText == nil:
		return nil, fmt.Errorf("%s %x: %w", k.name, id, model.ErrNotFound)
	}
	return nil, fmt.Errorf("%s %q: %w", k.name, k.idText(id), model.ErrNotFound)
}

// hasFlag reports whether a field of an entity has a flag.
func hasFlag(r ref, name string, flag crdt.Flags) bool {
	k := kindOf(r)
	f := k.field(name)
	if f.name != existence && k.flagsOf != nil {
		f.flags |= k.flagsOf(string(r.ID()))
	}
	return (f.flags|k.flags&^public)&flag != 0
}

// publicText returns the display text of a cell. ok is false for a secret, and for a value that is not one printable
// line. All values in the audit log and in conflicts come from here, except those that a kind's audit function adds.
func publicText(r ref, c *cell) (text string, ok bool) {
	if !hasFlag(r, c.Field, public) {
		return "", false
	}
	text = string(c.Value)
	if format := kindOf(r).field(c.Field).text; format != nil {
		text = format(c)
	}
	if !model.IsPrintable(text) {
		return "", false
	}
	return text, true
}

// publicRef returns the Ref that subscribers get.
func publicRef(r ref) Ref {
	if text := kindOf(r).idText; text != nil {
		return Ref{r.Kind(), text(r.ID())}
	}
	return Ref{r.Kind(), hex.EncodeToString(r.ID())}
}

// currentRef is like publicRef, but uses kind.currentID of the first of the entity's given states that exists.
func currentRef(r ref, states ...*entity) Ref {
	for _, e := range states {
		if id := kindOf(r).currentID; id != nil && id(e) != "" {
			return Ref{r.Kind(), id(e)}
		}
	}
	return publicRef(r)
}

// labelOf returns the name of a field in conflicts and reviews.
func labelOf(r ref, name string) string {
	return cmp.Or(kindOf(r).field(name).label, crdt.BaseField(name))
}

// nounOf returns what the audit log calls an entity's kind.
func nounOf(r ref) string { return cmp.Or(kindOf(r).noun, r.Kind()) }

// titleOf returns the display name of an entity, or "".
func titleOf(r ref, e *entity) string {
	if title := kindOf(r).title; title != nil {
		return title(r.ID(), e)
	}
	if !hasFlag(r, fieldName, public) {
		return ""
	}
	return string(e.Value(fieldName))
}

// Values of kind.idText.
func nameID(id []byte) string { return string(id) }
func keyID(id []byte) string  { return model.KeyString(model.Key(id)) }

// A table is a kind whose fields map to the fields of a struct T.
type table[T any] struct {
	*kind
	columns []column[T]
}

// A column is a field with the conversion between its value and a T.
type column[T any] struct {
	field
	get func(*T) string
	set func(*T, string)
}

// A codec converts a V to the value of a cell, and back. parse must accept any value: cells are replicated unchecked.
type codec[V any] struct {
	format func(V) string
	parse  func(string) V
}

var (
	asText  = codec[string]{func(s string) string { return s }, func(s string) string { return s }}
	asBytes = codec[[]byte]{func(b []byte) string { return string(b) }, func(s string) []byte { return []byte(s) }}
	asInt   = codec[int]{strconv.Itoa, func(s string) int { n, _ := strconv.Atoi(s); return n }}
	asTime  = codec[time.Time]{model.FormatTime, parseTime}
	asFlag  = codec[bool]{flagText, func(s string) bool { return s != "" }}
)

// asList is the codec of a list that is separated by spaces. It skips malformed elements: they may come from a newer
// version.
func asList[V fmt.Stringer](parse func(string) (V, error)) codec[[]V] {
	return codec[[]V]{joinAddrs[V], func(s string) []V { return splitAddrs(s, parse) }}
}

// columnOf declares a column for one field of T. The accessor function "at" returns a pointer to that field.
func columnOf[T, V any](name string, flags crdt.Flags, c codec[V], at func(*T) *V) column[T] {
	return column[T]{
		field{name: name, flags: flags},
		func(v *T) string { return c.format(*at(v)) },
		func(v *T, s string) { *at(v) = c.parse(s) },
	}
}

// saidAs returns the column with the given field.inWords.
func (c column[T]) saidAs(inWords func(*tx, string) string) column[T] {
	c.inWords = inWords
	return c
}

// declareTable declares a kind with columns. k.fields lists any further fields, which the table does not read or write.
func declareTable[T any](k kind, columns ...column[T]) table[T] {
	for _, c := range columns {
		k.fields = slices.Insert(k.fields, 0, c.field)
	}
	return table[T]{declare(k), columns}
}

// decode returns the columns of an entity.
func (k table[T]) decode(e *entity) (v T) {
	for _, c := range k.columns {
		if stored := e.Get(c.name); stored != nil {
			c.set(&v, string(stored.Value))
		}
	}
	return v
}

// put writes the columns that differ from the stored ones.
func (k table[T]) put(t *tx, id []byte, v T) error {
	values := make(map[string][]byte, len(k.columns))
	for _, c := range k.columns {
		values[c.name] = []byte(c.get(&v))
	}
	return t.PutChanged(k.ref(id), values)
}
