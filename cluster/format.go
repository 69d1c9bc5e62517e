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

// Hint returns advice for the user.
func (e *OldFormatError) Hint() string {
	return "update these gateways first, or remove those that are gone for good"
}

// WithoutFormat returns the admitted gateways that do not understand a format yet.
func (s *Store) WithoutFormat(format int) (older []Admission, err error) {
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
	understood := map[GatewayID]int{}
	for _, g := range gateways {
		understood[g.Node] = g.Format
	}
	for _, a := range admitted {
		if understood[NodeOf(a.Key)] < format {
			older = append(older, a)
		}
	}
	return older, nil
}

// mayWrite returns an *OldFormatError if a kind may not be written yet.
func (s *Store) mayWrite(kind string) error {
	format := formats[kind]
	older, err := s.WithoutFormat(format)
	if err != nil || len(older) == 0 {
		return err
	}
	e := &OldFormatError{Kind: kind, Format: format}
	for _, a := range older {
		e.Gateways = append(e.Gateways, a.Name)
	}
	return e
}
