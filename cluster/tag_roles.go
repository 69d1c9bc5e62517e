package cluster

import (
	"fmt"
	"slices"
	"strings"
)

// SettingTagRoles lists the roles that may assign each tag; see ParseTagRoles.
const SettingTagRoles = "tag-roles"

// maxTagRoles limits the tags of SettingTagRoles.
const maxTagRoles = 256

// assigningRoles are the roles that can change the tags of a device at all.
var assigningRoles = []string{RoleAdmin, "operator"}

// ParseTagRoles reads which roles may assign which tags: TAG=ROLE[+ROLE], separated by commas or white space. It returns
// the roles by tag. Administrators may assign every tag, whether they are listed or not.
func ParseTagRoles(s string) (map[string][]string, error) {
	all := map[string][]string{}
	for _, entry := range splitList(s) {
		tag, list, ok := strings.Cut(entry, "=")
		roles := strings.Split(list, "+")
		if !ok || slices.ContainsFunc(roles, func(r string) bool { return !slices.Contains(assigningRoles, r) }) {
			return nil, fmt.Errorf("%.80q is neither TAG=admin nor TAG=operator", entry)
		}
		if err := CheckTag(tag); err != nil {
			return nil, err
		}
		if all[tag] != nil {
			return nil, fmt.Errorf("the tag %s is listed twice", tag)
		}
		all[tag] = roles
	}
	if len(all) > maxTagRoles {
		return nil, fmt.Errorf("%d tags are more than %d", len(all), maxTagRoles)
	}
	return all, nil
}
