package cluster

import (
	"cmp"
	"math"
	"strings"

	"gatemesh/cluster/model"
)

// compareTagLimits orders two entries for one tag, the lower speed first and an invalid speed last.
func compareTagLimits(a, b string) int {
	speed := func(entry string) model.Speed {
		_, text, _ := strings.Cut(entry, "=")
		s, _ := model.ParseSpeed(text)
		return cmp.Or(s, math.MaxUint64)
	}
	return cmp.Or(cmp.Compare(speed(a), speed(b)), strings.Compare(a, b))
}

// tagLimitsOf returns the valid entries of a setting. Cells are replicated unchecked.
func tagLimitsOf(setting string, e *entity) model.TagLimits {
	all, _ := model.ParseTagLimits(listSettings[setting].value(e))
	return all
}

// SpeedLimits returns the limits that apply to a device. It does not read the database.
func (s *Store) SpeedLimits(d *model.Details) (download, upload model.SpeedLimit) {
	s.devices.mu.RLock()
	defer s.devices.mu.RUnlock()
	return s.devices.downloadLimits.Lowest(d.DownloadLimit,
		d.Tags), s.devices.uploadLimits.Lowest(d.UploadLimit, d.Tags)
}

// ChangesTagLimits reports whether r is SettingDownloadLimits or SettingUploadLimits.
func ChangesTagLimits(r Ref) bool {
	return r.Kind == kindSetting && (r.ID == model.SettingDownloadLimits || r.ID == model.SettingUploadLimits)
}
