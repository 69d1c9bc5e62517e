package cluster

import (
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
)

// MaxTags is the number of tags that one device may have.
const MaxTags = 32

// Tags are the tags of a device: sorted, and separated by commas.
//
// The tags are one cell, so concurrent edits yield the tags of one edit and a conflict, never an unintended union. An edit that
// removes a tag raises the cell's rank, and so wins over an edit that only adds.
type Tags string

var tagText = regexp.MustCompile(`^[a-z0-9]([a-z0-9_.-]{0,30}[a-z0-9])?$`)

// CheckTag returns an error if tag is not a valid tag.
func CheckTag(tag string) error {
	if !tagText.MatchString(tag) {
		return fmt.Errorf("%.40q is not a valid tag: want up to 32 lower-case letters, digits, '-', '_' and '.'", tag)
	}
	return nil
}

// List returns the tags, sorted; nil: none.
func (t Tags) List() []string {
	if t == "" {
		return nil
	}
	return strings.Split(string(t), ",")
}

// Has reports whether t contains tag. It does not allocate.
func (t Tags) Has(tag string) bool {
	for have := range strings.SplitSeq(string(t), ",") {
		if have == tag {
			return tag != ""
		}
	}
	return false
}

// With returns the tags after some were added and others removed, or a *DetailError.
func (t Tags) With(add, remove []string) (Tags, error) {
	tags := slices.Concat(t.List(), add)
	for _, tag := range slices.Concat(tags, remove) {
		if err := CheckTag(tag); err != nil {
			return "", &DetailError{DetailTags, err}
		}
	}
	slices.Sort(tags)
	tags = slices.DeleteFunc(slices.Compact(tags), func(tag string) bool { return slices.Contains(remove, tag) })
	if len(tags) > MaxTags {
		return "", &DetailError{DetailTags, fmt.Errorf("a device has at most %d", MaxTags)}
	}
	return Tags(strings.Join(tags, ",")), nil
}

func (d *Details) parseTags(s string) error {
	tags, err := Tags("").With(splitList(s), nil)
	if e, ok := errors.AsType[*DetailError](err); ok {
		return e.Err
	}
	d.Tags = tags
	return nil
}

// putTags writes the tags of a device that the transaction has read.
func (t *tx) putTags(key Key, tags Tags) error {
	c := cell{Field: DetailTags, Value: []byte(tags)}
	lost := func(tag string) bool { return !tags.Has(tag) }
	if old := t.Stored(deviceRef(key)).Get(DetailTags); old != nil && slices.ContainsFunc(Tags(old.Value).List(), lost) {
		c.Rank = old.Rank + 1
	}
	return t.Write(deviceRef(key), c)
}
