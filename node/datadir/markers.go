package datadir

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
)

// Earlier versions kept each part of the state in a file of its own. These marker files are still written, so that going
// back to such a version is safe: it goes on from them, and may change them. So they are written before state.json and
// count more, and each step leaves what either version can start from. A later version that does without them deletes
// this file and the field "markers" of state.json.

// EvictedFile is there while the gateway counts as evicted; without it, it starts again.
const EvictedFile = "evicted.json"

const (
	resetMarker    = "reset.json"    // [Reset]
	evictedMarker  = EvictedFile     // [Eviction]
	mergeMarker    = "twin.json"     // [Merge]
	adoptedMarker  = "claimed"       // [State] Adopted
	restoredMarker = "restored"      // [State] Restored
	revertMarker   = "on-trial"      // [Join] Revert
	joinMarker     = "joining.json"  // the rest of [Join]
	standbyMarker  = "standby"       // [State] Standby
	revertedMarker = "reverted.json" // [Reverted]
)

// markers are written in this order and deleted in the opposite one: what rules comes first and goes last.
var markers = []string{
	resetMarker, evictedMarker, mergeMarker, adoptedMarker, restoredMarker, revertMarker, joinMarker, standbyMarker, revertedMarker,
}

// loadMarkers returns the state that the marker files of a directory stand for.
func loadMarkers(dir string) (State, error) {
	files, err := readMarkers(dir)
	if err != nil {
		return State{}, err
	}
	return parseMarkers(files)
}

// readMarkers returns the content of the marker files of a directory. One that is too large counts as empty.
func readMarkers(dir string) (map[string][]byte, error) {
	files := map[string][]byte{}
	for _, name := range markers {
		b, ok, err := readSmall(filepath.Join(dir, name))
		if errors.Is(err, errTooLarge) {
			b, err = nil, nil
		}
		if err != nil {
			return nil, err
		}
		if ok {
			files[name] = b
		}
	}
	return files, nil
}

// parseMarkers returns the state that marker files stand for. A reset that cannot be understood is an error: the
// gateway would go on as what it must not be any more. Of other files it counts that they are there.
func parseMarkers(files map[string][]byte) (s State, err error) {
	text := func(name string) string { return strings.TrimSpace(string(files[name])) }
	if b, ok := files[resetMarker]; ok {
		s.Reset = &Reset{}
		if err := json.Unmarshal(b, s.Reset); err != nil {
			return s, fmt.Errorf("read %s: %w", resetMarker, err)
		}
	}
	if b, ok := files[evictedMarker]; ok {
		var e Eviction
		if json.Unmarshal(b, &e) != nil {
			e = Eviction{}
		}
		_ = Evict(e)(&s) // is never refused
	}
	if json.Unmarshal(files[mergeMarker], &s.Merge) != nil {
		s.Merge = Merge{}
	}
	if _, ok := files[adoptedMarker]; ok {
		s.Adopted = cmp.Or(text(adoptedMarker), "unknown")
	}
	if _, ok := files[restoredMarker]; ok {
		s.Restored = cmp.Or(text(restoredMarker), "unknown")
	}
	_, s.Standby = files[standbyMarker]
	if json.Unmarshal(files[revertedMarker], &s.Reverted) != nil {
		s.Reverted = Reverted{}
	}
	b, joining := files[joinMarker]
	if revert := text(revertMarker); joining || isName(revert) {
		s.Join = &Join{}
		if json.Unmarshal(b, s.Join) != nil {
			s.Join = &Join{}
		}
		if s.Join.Revert = ""; isName(revert) {
			s.Join.Revert = revert
		}
	}
	return s, s.check()
}

// markerFiles returns the content of the marker files that stand for a state.
func (s State) markerFiles() (map[string][]byte, error) {
	files, errs := map[string][]byte{}, []error{}
	put := func(name string, v any) {
		b, err := json.Marshal(v)
		files[name], errs = b, append(errs, err)
	}
	if s.Reset != nil {
		put(resetMarker, s.Reset)
	}
	if s.Eviction != nil {
		put(evictedMarker, s.Eviction)
	}
	if s.Merge != (Merge{}) {
		put(mergeMarker, s.Merge)
	}
	if s.Adopted != "" {
		files[adoptedMarker] = []byte(s.Adopted + "\n")
	}
	if s.Restored != "" {
		files[restoredMarker] = []byte(s.Restored + "\n")
	}
	if s.Standby {
		files[standbyMarker] = []byte("\n")
	}
	if s.Reverted != (Reverted{}) {
		put(revertedMarker, s.Reverted)
	}
	if s.Join != nil {
		j := *s.Join
		if j.Revert != "" {
			files[revertMarker] = []byte(j.Revert + "\n")
		}
		if j.Revert = ""; j != (Join{}) || s.Join.Revert == "" {
			put(joinMarker, j)
		}
	}
	return files, errors.Join(errs...)
}

// writeMarkers makes the marker files of a directory those of a state.
func (s State) writeMarkers(dir string) error {
	files, err := s.markerFiles()
	if err != nil {
		return err
	}
	for _, name := range markers {
		path := filepath.Join(dir, name)
		want, wanted := files[name]
		if !wanted {
			continue
		}
		if old, ok, err := readSmall(path); err == nil && ok && bytes.Equal(old, want) {
			continue
		}
		if err := WriteFile(path, want); err != nil {
			return err
		}
	}
	for _, name := range slices.Backward(markers) {
		if _, wanted := files[name]; !wanted {
			if err := remove(filepath.Join(dir, name)); err != nil {
				return err
			}
		}
	}
	return nil
}
