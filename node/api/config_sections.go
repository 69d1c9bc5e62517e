package api

import "net/netip"

// The types in this file are also the tables of the configuration file. Their tags "help", "required" and "reference"
// go into the file's JSON Schema. The command line resolves references such as file:PATH in the fields with the tag
// "reference". A gateway takes every value literally.

// ConfigNetwork is a [NewNetwork] in a [Config]. A new network needs Via, and either Prefixes or Domains.
type ConfigNetwork struct {
	Name     string         `json:"name" toml:"name" required:"true"`
	Prefixes []netip.Prefix `json:"prefixes" toml:"prefixes,omitempty" help:"address ranges, such as 10.1.0.0/16"`
	Via      []string       `json:"via" toml:"via" help:"gateways that reach the network"`
	Probe    *string        `json:"probe,omitempty" toml:"probe,omitempty" help:"host that the gateways check by ping, or by TCP with a port"`
	Routed   *bool          `json:"routed,omitempty" toml:"routed,omitempty" help:"do not masquerade the addresses of devices"`

	NATAddresses []string `json:"nat_addresses,omitzero" toml:"nat-addresses,omitempty" help:"virtual addresses to translate to, so that connections survive the failure of a gateway"`

	Domains         []string       `json:"domains,omitzero" toml:"domains,omitempty" help:"names that make up the network, instead of prefixes, such as *.crm.example.org"`
	ResolvesTo      []netip.Prefix `json:"resolves_to,omitzero" toml:"resolves-to,omitempty" help:"the only addresses that the domains may lead to; an empty list stands for the internet"`
	SyntheticPrefix string         `json:"synthetic_prefix,omitempty" toml:"synthetic-prefix,omitempty" help:"addresses that devices get for the domains; if omitted, the cluster chooses them once"`
}

// ConfigUser is a local user in a [Config]. A new user needs either Password or InitialPassword. An export has neither.
type ConfigUser struct {
	Name            string   `json:"name" toml:"name" required:"true"`
	Role            string   `json:"role,omitempty" toml:"role,omitempty" help:"default: user"` // one of Roles
	Enabled         *bool    `json:"enabled,omitempty" toml:"enabled,omitempty" help:"false ends the user's logins and disables the user's devices"`
	Groups          []string `json:"groups,omitzero" toml:"groups,omitzero" help:"local groups, which rules select with group:NAME; a group exists while it has a member"`
	Password        string   `json:"password,omitempty" toml:"password,omitempty" reference:"line" help:"replaces any other password, even one that the user has chosen"`
	InitialPassword string   `json:"initial_password,omitempty" toml:"initial-password,omitempty" reference:"line" help:"used only when the user is added"`
}

// ConfigReceiver is a [NewReceiver] in a [Config]. An empty value clears a field. An export omits Secret, Key,
// and a URL that has more than a scheme and a host.
type ConfigReceiver struct {
	Name string `json:"name" toml:"name" required:"true"`
	// one of ReceiverKinds
	Kind        *string  `json:"kind,omitempty" toml:"kind,omitempty" help:"required for a new receiver"`
	URL         *string  `json:"url,omitempty" toml:"url,omitempty" reference:"line" help:"the server's URL; a URL with a path counts as a secret"`
	User        *string  `json:"user,omitempty" toml:"user,omitempty" help:"user name for logging in to the server"`
	Secret      *string  `json:"secret,omitempty" toml:"secret,omitempty" reference:"line" help:"password, key or token"`
	CA          *string  `json:"ca,omitempty" toml:"ca,multiline,omitempty" multiline:"true" reference:"text" help:"CA of the server's certificate, in PEM"`
	Certificate *string  `json:"certificate,omitempty" toml:"certificate,multiline,omitempty" multiline:"true" reference:"text" help:"client certificate, in PEM"`
	Key         *string  `json:"key,omitempty" toml:"key,multiline,omitempty" multiline:"true" reference:"text" help:"private key of the client certificate, in PEM"`
	Framing     *string  `json:"framing,omitempty" toml:"framing,omitempty" help:"for syslog over TCP or TLS"`
	From        *string  `json:"from,omitempty" toml:"from,omitempty" help:"sender of e-mail"`
	To          []string `json:"to,omitzero" toml:"to,omitzero" help:"recipients of e-mail"`
	Categories  []string `json:"categories,omitzero" toml:"categories,omitzero" help:"categories of alerts to send; empty: all"`
	Severity    *string  `json:"severity,omitempty" toml:"severity,omitempty" help:"minimum severity to send; default: warning"`
}

// ConfigEnrolKey is an enrol key in a [Config]. A new key needs Secret and Expires.
type ConfigEnrolKey struct {
	Name string `json:"name" toml:"name" required:"true"` // identifies the key
	// Secret is never exported, because the cluster stores only its hash. It may also be the whole key, gme1-….
	Secret    string   `json:"secret,omitempty" toml:"secret,omitempty" reference:"line" help:"26 to 64 random characters; another secret revokes the key and adds a new key"`
	Expires   string   `json:"expires,omitempty" toml:"expires,omitempty"` // when the key stops working, in RFC 3339
	Uses      *int     `json:"uses,omitempty" toml:"uses,omitempty" help:"number of devices that may enrol, including those that have enrolled; default: 1"`
	Tags      []string `json:"tags,omitzero" toml:"tags,omitzero" help:"tags for the devices that enrol"`
	Approve   *bool    `json:"approve,omitempty" toml:"approve,omitempty" help:"each device waits for approval"`
	Ephemeral *bool    `json:"ephemeral,omitempty" toml:"ephemeral,omitempty" help:"each device is removed 30 minutes after its last session"`
	Stateless *bool    `json:"stateless,omitempty" toml:"stateless,omitempty" help:"recognize machines without a disk or TPM by their serial number or MAC address"`
}

// PrintEnrolKey returns the text that devices need for an existing key, given the key's secret. It stores nothing.
var PrintEnrolKey = op[EnrolKeySecret, MintedEnrolKey]("POST /v1/enrol-keys/{ref}/text",
	admins, "Get the text of an enrol key from its secret")

// EnrolKeySecret is the input of [PrintEnrolKey].
type EnrolKeySecret struct {
	Secret    string   `json:"secret" required:"true"` // as ConfigEnrolKey.Secret
	Addresses []string `json:"addresses,omitempty" flag:"address HOST:PORT" help:"another TCP address to enrol at, such as a balancer; may be repeated" repeat:"true"`
}
