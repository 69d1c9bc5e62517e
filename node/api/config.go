package api

// These operations read and write devices and settings as one document, and return what further gateways start with.
var (
	// ExportConfig returns the document, with preshared keys if Secrets is set.
	ExportConfig = op[SecretsQuery, Config]("GET /v1/config", admins, "Get devices and settings as one document", untimed)
	// ApplyConfig changes the cluster to match a document.
	ApplyConfig = op[ConfigApply, ConfigApplied]("POST /v1/config", admins, "Apply such a document", untimed, largeBody)
	// ShowPoolConfig returns the settings for further gateways, with the cluster key if Secrets is set.
	ShowPoolConfig = op[SecretsQuery, PoolConfig]("GET /v1/pool", admins, "Get the settings for further gateways")
)

// Config is the devices and settings of a cluster. Devices are sorted by name, then key, so equal configurations are equal
// documents.
type Config struct {
	Settings map[string]string `json:"settings"`
	Networks []NewNetwork      `json:"networks,omitzero"` // by name; nil: keep them
	Devices  []ConfigDevice    `json:"devices"`
	Rules    *ConfigRules      `json:"rules,omitempty"` // nil: there are none, and no defaults; to apply: they stay
}

// ConfigRules are the defaults, rules and expectations in a [Config]. Devices have the names of that document.
type ConfigRules struct {
	Defaults RuleDefaults `json:"defaults"` // "": unchanged
	Rules    []NewRule    `json:"rules"`
}

// ConfigDevice is a device in a [Config].
type ConfigDevice struct {
	Name      string   `json:"name" toml:"name"`
	Key       string   `json:"key" toml:"key"`
	Addresses []string `json:"addresses,omitempty" toml:"addresses,omitempty"` // none: keep them, or allocate new ones
	// Exact says that it has Addresses and no others, however many of each IP version they are.
	Exact        bool            `json:"exact_addresses,omitempty" toml:"exact-addresses,omitempty"`
	Networks     []BranchNetwork `json:"networks,omitzero" toml:"networks,omitzero"`             // behind it; nil: keep them
	Enabled      *bool           `json:"enabled" toml:"enabled"`                                 // nil: true; with ConfigApply.Merge: keep it
	PresharedKey *string         `json:"preshared_key,omitempty" toml:"preshared-key,omitempty"` // nil: keep it; "": none
	Details
}

// ConfigApply is a wanted configuration.
type ConfigApply struct {
	Config Config `json:"config"` // settings that it omits stay as they are
	DryRun bool   `json:"dry_run"`
	Remove bool   `json:"remove"` // remove devices and rules that are not in Config; without it such a document is refused, unless DryRun is set
	// Merge keeps the devices and rules that are not in Config, and the key of one that Config names without a key.
	Merge bool `json:"merge,omitempty"`
	Force bool `json:"force,omitempty"` // also if that locks the caller out, or removes a network that rules name or a branch needs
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

// maxConfig bounds a configuration, in bytes: some 400,000 devices.
const maxConfig = 128 << 20

// SecretsQuery asks for an answer with its secrets.
type SecretsQuery struct {
	Secrets bool `query:"secrets"`
}
