package cluster

import (
	"context"
	"slices"
	"strings"

	"gatemesh/cluster/model"
)

// DNSRecords returns the records, sorted by [model.DNSRecord.Key]. It leaves out entries that this version cannot read.
func (s *configReader) DNSRecords() []model.DNSRecord {
	value, _ := s.config.Load().setting(model.SettingDNSRecords)
	return parseDNSRecords(string(value))
}

func parseDNSRecords(value string) (all []model.DNSRecord) {
	for entry := range strings.FieldsSeq(value) {
		if r, err := model.ParseDNSRecord(entry); err == nil {
			all = append(all, r)
		}
	}
	return all
}

// recordsPerStep keeps a step well below the size of a transaction.
const recordsPerStep = 100

// ChangeDNSRecords applies a change. It adds before it removes, so that a name whose target changes never falls back to
// the resolvers. Errors: ErrNotFound (wrapped) for a device.
func (w Writer) ChangeDNSRecords(ctx context.Context, c model.DNSRecordChange) error {
	return w.updateAll(ctx, slices.Concat(
		stepsFor(c.Named, (*tx).putRuleID),
		stepsFor(slices.Collect(slices.Chunk(c.Add, recordsPerStep)), (*tx).addDNSRecords),
		stepsFor(slices.Collect(slices.Chunk(c.Remove, recordsPerStep)), (*tx).removeDNSRecords),
	))
}

func (t *tx) addDNSRecords(records []model.DNSRecord) error {
	for _, r := range records {
		const position = "0 " // see model.Merge.Unordered
		if err := t.Add(settingRef(model.SettingDNSRecords), fieldValue, position+r.String()); err != nil {
			return err
		}
	}
	return nil
}

func (t *tx) removeDNSRecords(records []model.DNSRecord) error {
	e, err := t.Entity(settingRef(model.SettingDNSRecords))
	if err != nil {
		return err
	}
	removed := map[string]bool{}
	for _, r := range records {
		removed[r.Key()] = true
	}
	var kept []string
	for c := range e.Additions(fieldValue) {
		if !removed[model.DNSRecordKey(entryText(c))] {
			kept = append(kept, string(c.Value))
		}
	}
	return t.PutElements(settingRef(model.SettingDNSRecords), fieldValue, kept...)
}

// IsDNSRecords reports whether a setting holds the DNS records.
func IsDNSRecords(setting string) bool { return setting == model.SettingDNSRecords }
