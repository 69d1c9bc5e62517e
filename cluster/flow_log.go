package cluster

import (
	"fmt"
	"slices"
)

// Settings of the flow log. The store only keeps them.
const (
	SettingFlowLog       = "flow-log"        // "on" or "off"
	SettingFlowLogDays   = "flow-log-days"   // decimal
	SettingFlowLogMB     = "flow-log-mb"     // decimal
	SettingFlowLogRoles  = "flow-log-roles"  // roles besides RoleAdmin that may read the log, separated by commas
	SettingFlowLogSyslog = "flow-log-syslog" // name of a receiver of alerts; empty: none
)

// MayReadFlowLog reports whether a role may read the flow log.
func (s *Store) MayReadFlowLog(role string) bool {
	return role == RoleAdmin || slices.Contains(splitList(s.AdminSetting(SettingFlowLogRoles)), role)
}

func checkFlowLogRoles(list string) error {
	for _, role := range splitList(list) {
		if err := oneOf("operator", "viewer")(role); err != nil {
			return err
		}
	}
	return nil
}

func checkReceiverName(name string) error {
	if len(name) > MaxName || !isPrintable(name) {
		return fmt.Errorf("is %.80q; use the name of a receiver", name)
	}
	return nil
}
