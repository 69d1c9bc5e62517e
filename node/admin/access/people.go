package access

import (
	"gatemesh/cluster"
	"gatemesh/node/admin/directory"
	"gatemesh/node/api"
)

// People returns the people that rules can name.
func (m *Manager) People() (cluster.People, error) { return m.store.People() }

// RoleGroups returns the qualified names of the directory groups that have a role.
func (m *Manager) RoleGroups() (groups []string) {
	d := m.usableDirectory()
	for method := range directorySettings {
		_, roles := m.serverOf(d, method)
		for name := range roles {
			if dn, ok := directory.NormalDN(name); ok && method == api.ByLDAP {
				name = dn
			}
			if name != api.EveryGroup {
				groups = append(groups, cluster.Qualify(method, name))
			}
		}
	}
	return groups
}
