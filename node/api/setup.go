package api

import "time"

// These operations set a new gateway up in a browser.
var (
	// SetupLink returns a link that makes its first visitor an administrator of this gateway, for SetupTime or until the
	// cluster has one. It replaces the last link.
	SetupLink = op[None, Link]("POST /v1/setup-link", socketOnly, "Create the setup link for a new cluster")
	// JoinCluster makes this gateway, which must be alone and have no devices, leave its cluster and join another. It returns
	// when that cluster has accepted the secret. The gateway then restarts as a member.
	JoinCluster = op[Join, Joining]("POST /v1/join", admins, "Have this new gateway join another cluster", untimed)
)

// SetupTime is how long a setup link is valid.
const SetupTime = 15 * time.Minute

// Join identifies a cluster in one of three ways: by Token; by Key, with Address or by LAN discovery; or by Address, User and
// Password.
type Join struct {
	Token    string `json:"token,omitempty"`
	Key      string `json:"key,omitempty"`
	Address  string `json:"address,omitempty"` // host[:port] of a member's mesh
	User     string `json:"user,omitempty"`
	Password string `json:"password,omitempty"`
	Code     string `json:"code,omitempty"` // the user's one-time code
	// Fingerprint is the ID of the member that may receive the password. If it is empty, the password is not sent, and the
	// response has the fingerprint to confirm.
	Fingerprint string `json:"fingerprint,omitempty"`
	Standby     bool   `json:"standby,omitempty"`
}

// Joining is the answer to a [Join].
type Joining struct {
	Accepted    bool   `json:"accepted"`    // false: Fingerprint is to be confirmed first
	Fingerprint string `json:"fingerprint"` // ID of the member
}

// ShowAuthority returns the cluster's CA certificate, for browsers to trust.
var ShowAuthority = op[None, Authority]("GET /v1/authority", people, "Get the certificate of the cluster's certificate authority")

// Authority is the cluster's certificate authority. Its certificate is reissued when the cluster's names change. Its key, and so
// its Fingerprint, changes only with an eviction.
type Authority struct {
	Certificate string    `json:"certificate" multiline:"true"` // PEM
	Fingerprint string    `json:"fingerprint"`                  // SHA-256 of its public key (SubjectPublicKeyInfo), hex
	Names       []string  `json:"names"`                        // the only names and addresses for which it can sign
	Expires     time.Time `json:"expires"`
}

// Issuers of the certificate of an [AdminPort].
const (
	IssuerCluster = "cluster"
	IssuerFile    = "file"
	IssuerACME    = "acme"
)

// AdminPort is where a gateway serves the API and the web page.
type AdminPort struct {
	URL         string    `json:"url"`         // https://HOST:PORT, or that of --admin-url
	Proxied     bool      `json:"proxied"`     // URL is that of --admin-url, where browsers see the proxy's certificate
	Issuer      string    `json:"issuer"`      // IssuerCluster, IssuerFile or IssuerACME
	Fingerprint string    `json:"fingerprint"` // SHA-256 of the gateway's certificate, hex, as browsers show it
	Authority   string    `json:"authority"`   // Authority.Fingerprint; "": signed by another CA
	Expires     time.Time `json:"expires"`
}
