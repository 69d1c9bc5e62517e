package api

// These operations read and write devices and settings as one document, and return the settings for additional gateways.
var (
	// ExportConfig returns the document, with preshared keys if Secrets is set.
	ExportConfig = op[SecretsQuery, Config]("GET /v1/config", admins, "Get devices and settings as one document", untimed)
	// ApplyConfig changes the cluster to match a document.
	ApplyConfig = op[ConfigApply, ConfigApplied]("POST /v1/config", admins, "Apply a document with devices and settings", untimed, largeBody)
	// ShowPoolConfig returns the settings for further gateways, with the cluster key if Secrets is set.
	ShowPoolConfig = op[SecretsQuery, PoolConfig]("GET /v1/pool", admins, "Get the settings for additional gateways")
)

// Config is the devices and settings of a cluster. Devices are sorted by name, then key, so equal configurations are equal
// documents.
type Config struct {
	Settings map[string]string `json:"settings"`
	Networks []NewNetwork      `json:"networks,omitzero"` // sorted by name; nil: keep them
	Devices  []ConfigDevice    `json:"devices"`
	Rules    *ConfigRules      `json:"rules,omitempty"` // nil: no rules or defaults on export, unchanged on apply
}

// ConfigRules are the defaults, rules and expectations in a [Config]. They refer to devices by their names in that Config.
type ConfigRules struct {
	Defaults RuleDefaults `json:"defaults"` // "": unchanged
	Rules    []NewRule    `json:"rules"`
}

// ConfigDevice is a device in a [Config].
type ConfigDevice struct {
	Name      string   `json:"name" toml:"name"`
	Key       string   `json:"key" toml:"key"`
	Addresses []string `json:"addresses,omitempty" toml:"addresses,omitempty"` // none: keep them, or allocate new ones
	// Exact says that the device has exactly Addresses, regardless of how many there are per IP version.
	Exact        bool            `json:"exact_addresses,omitempty" toml:"exact-addresses,omitempty"`
	Networks     []BranchNetwork `json:"networks,omitzero" toml:"networks,omitzero"`             // networks behind the device; nil: keep them
	Enabled      *bool           `json:"enabled" toml:"enabled"`                                 // nil: true; with ConfigApply.Merge: keep it
	PresharedKey *string         `json:"preshared_key,omitempty" toml:"preshared-key,omitempty"` // nil: keep it; "": none
	Details
}

// ConfigApply is the input of [ApplyConfig].
type ConfigApply struct {
	Config Config `json:"config"` // settings that it omits stay as they are
	DryRun bool   `json:"dry_run"`
	Remove bool   `json:"remove"` // remove devices and rules that are not in Config; without it such a document is refused, unless DryRun is set
	// Merge keeps the devices and rules that are not in Config. A device that Config lists without a key keeps its key.
	Merge bool `json:"merge,omitempty"`
	Force bool `json:"force,omitempty"` // even if that locks the caller out, or removes a network that a rule or branch uses
}

// ConfigApplied lists what was changed, or with DryRun what would be.
type ConfigApplied struct {
	Changes []ConfigChange `json:"changes"`
}

// Kinds of a [ConfigChange].
const (
	Added   = "added"
	Removed = "removed"
	Changed = "changed"
)

// ConfigChange is one difference.
type ConfigChange struct {
	What   string   `json:"what"` // Added, Removed or Changed
	Object string   `json:"object"`
	Fields []string `json:"fields,omitempty"` // "name: old → new"; no secrets
}

// PoolConfig is the settings for further gateways.
type PoolConfig struct {
	Key       string `json:"key"`  // cluster key; "" unless secrets were asked for
	Join      string `json:"join"` // host:port of the gateways, this one first, separated by commas
	Listen    string `json:"listen"`
	Mesh      string `json:"mesh"`
	Capacity  int    `json:"capacity"`
	Dataplane string `json:"dataplane"`
	Cluster   string `json:"cluster"`
}

// maxConfig is the maximum size of a configuration, in bytes: about 400,000 devices.
const maxConfig = 128 << 20

// SecretsQuery selects whether the response includes secrets.
type SecretsQuery struct {
	Secrets bool `query:"secrets"`
}
