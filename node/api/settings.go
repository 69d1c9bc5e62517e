package api

// These operations list and change the cluster's settings.
var (
	// ListSettings returns all settings, by name.
	ListSettings = list[None, Setting]("GET /v1/settings", viewers, "List settings")
	// ChangeSettings changes several settings, all or none of them.
	ChangeSettings = op[map[string]string, ConfigApplied]("PATCH /v1/settings", admins, "Change settings", conditional)
)

// Setting is one setting.
type Setting struct {
	Name    string `json:"name"`
	Value   string `json:"value"`
	Default string `json:"default"` // used while it is not set
	Empty   string `json:"empty"`   // word for the empty value; "" if it cannot be empty
	Meaning string `json:"meaning"`
}
