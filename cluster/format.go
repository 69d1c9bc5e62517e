package cluster

import (
	"fmt"
	"strings"
)

// A data format is a set of entity kinds and the meaning of their fields. Every version stores and forwards unknown
// kinds and fields, so a new kind can be replicated by old gateways. But they would act as if it did not exist. So
// each gateway publishes the newest format that it understands, and a new kind is not written before all members
// understand it.

// formats maps a kind to the format that introduced it. Kinds of format 1 are not listed.
var formats = map[string]int{}

// NetworksFormat is the data format of gateways that carry packets for each other and enforce rules.
const NetworksFormat = 6

// OldFormatError says that a kind cannot be written yet, because some gateways do not understand it.
type OldFormatError struct {
	Kind     string
	Format   int      // that introduced the kind
	Gateways []string // names
}

func (e *OldFormatError) Error() string {
	return fmt.Sprintf("%s needs data format %d, which is not understood by %s", e.Kind, e.Format,
		strings.Join(e.Gateways, ", "))
}

// Hint says what to do.
func (e *OldFormatError) Hint() string {
	return "update these gateways first, or remove those that are gone for good"
}

// WithoutFormat returns the admitted gateways that do not understand a format, according to their entries.
func WithoutFormat(format int, admitted []Admission, gateways []Gateway) (older []Admission) {
	understood := map[Node]int{}
	for _, g := range gateways {
		understood[g.Node] = g.Format
	}
	for _, a := range admitted {
		if max(1, understood[NodeOf(a.Key)]) < format {
			older = append(older, a)
		}
	}
	return older
}

// WithoutFormat returns the admitted gateways that do not understand a format yet.
func (s *Store) WithoutFormat(format int) ([]Admission, error) {
	if format <= 1 {
		return nil, nil
	}
	admitted, err := s.Admissions()
	if err != nil {
		return nil, err
	}
	gateways, err := s.Gateways()
	if err != nil {
		return nil, err
	}
	return WithoutFormat(format, admitted, gateways), nil
}

// needFormat returns an *OldFormatError if what a format introduced may not be written yet.
func (t *tx) needFormat(what string, format int) error {
	if t.mayWrite == nil || format <= t.understood {
		return nil
	}
	if err := t.mayWrite(what, format); err != nil {
		return err
	}
	t.understood = format
	return nil
}

func (s *Store) mayWrite(what string, format int) error {
	older, err := s.WithoutFormat(format)
	if err != nil || len(older) == 0 {
		return err
	}
	e := &OldFormatError{Kind: what, Format: format}
	for _, a := range older {
		e.Gateways = append(e.Gateways, a.Name)
	}
	return e
}
