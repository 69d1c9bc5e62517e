package cluster

import (
	"bytes"
	"context"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"gatemesh/cluster/crdt"
)

// Settings that configure identity directories. They are not public, so every version hides them. Each is one cell, because a
// merge of two writes could send one server's password to another server.
const (
	SettingLDAP = "ldap"
	SettingOIDC = "oidc"
)

// AlertPrefix is the name prefix of alert settings. Their values are also encoded as a Directory.
const AlertPrefix = "alert-"

func isDirectory(setting string) bool {
	return setting == SettingLDAP || setting == SettingOIDC || strings.HasPrefix(setting, AlertPrefix)
}

// Directory is the value of SettingLDAP or SettingOIDC.
type Directory struct {
	Summary  string // one line without secrets, for the audit log
	Settings []byte // in the caller's encoding; nil: there is no such directory
	// Suspended means that an evicted or invalid gateway wrote the setting, or that it was written while an evicted gateway was
	// compromised. The other fields are then empty.
	Suspended bool
}

// encodeDirectory returns the value of a setting: a line with the summary, a line with the hashes of the evictions that its
// writer knows, and the settings.
func encodeDirectory(d Directory, known []uint64) []byte {
	if d.Settings == nil {
		return nil
	}
	b := []byte(brief(d.Summary) + "\n")
	for _, hash := range known {
		b = fmt.Appendf(b, "%x ", hash)
	}
	return append(append(b, '\n'), d.Settings...)
}

func decodeDirectory(value []byte) (d Directory, known []uint64) {
	summary, rest, _ := bytes.Cut(value, []byte("\n"))
	hashes, settings, _ := bytes.Cut(rest, []byte("\n"))
	for text := range strings.FieldsSeq(string(hashes)) {
		if hash, err := strconv.ParseUint(text, 16, 64); err == nil {
			known = append(known, hash)
		}
	}
	return Directory{Summary: string(summary), Settings: settings}, known
}

// Directory returns the value of SettingLDAP or SettingOIDC.
func (s *Store) Directory(setting string) (d Directory, err error) {
	err = s.viewMembership(func(txn snapshot, v *evictionEffects) error {
		e, err := crdt.ReadShown(txn, settingRef(setting))
		if err != nil {
			return err
		}
		if d.Suspended, err = v.suspendsDirectory(txn, setting, e.Get(fieldValue)); err == nil && !d.Suspended {
			d, _ = decodeDirectory(e.Value(fieldValue))
		}
		return err
	})
	return d, err
}

// suspendsDirectory computes Directory.Suspended. Without it, an attacker who configured their own directory could log in again
// after the eviction. c may be nil.
func (v *evictionEffects) suspendsDirectory(s source, setting string, c *cell) (bool, error) {
	if (setting == SettingLDAP || setting == SettingOIDC) && c != nil && len(c.Value) > 0 {
		if _, known := decodeDirectory(c.Value); v.inCompromisedPeriod(c, known) {
			return true, nil
		}
	}
	return v.ignored(s, c)
}

// AlertSettings returns the settings with the AlertPrefix that were ever written, by name.
func (s *Store) AlertSettings() (map[string]Directory, error) {
	all := map[string]Directory{}
	err := s.Each(kindSetting, func(id []byte, _ *entity) error {
		if strings.HasPrefix(string(id), AlertPrefix) {
			all[string(id)] = Directory{}
		}
		return nil
	})
	for setting := range all {
		if err == nil {
			all[setting], err = s.Directory(setting)
		}
	}
	return all, err
}

// SetDirectories writes the settings that differ or are suspended. It may return an error that wraps ErrTooLarge.
func (s *Store) SetDirectories(ctx context.Context, bySetting map[string]Directory) error {
	return s.update(ctx, func(t *tx) error {
		v, err := readEvictionEffects(t)
		if err != nil {
			return err
		}
		for _, setting := range slices.Sorted(maps.Keys(bySetting)) {
			r, value := settingRef(setting), encodeDirectory(bySetting[setting], v.hashes)
			e, err := t.Entity(r)
			if err != nil {
				return err
			}
			ignored, err := v.suspendsDirectory(t, setting, e.Get(fieldValue))
			if err == nil && (ignored || !t.IsUnchanged(r, fieldValue, value)) {
				err = t.Put(r, fieldValue, value)
			}
			if err != nil {
				return err
			}
		}
		return nil
	})
}
