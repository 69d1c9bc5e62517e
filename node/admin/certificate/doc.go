// Package certificate provides the certificates of a gateway's admin port: from the cluster's own authority, from files,
// or by ACME.
//
// Of the authority only a secret is stored. Its certificate follows from that secret and from the names that the gateways
// have published, and a gateway's certificates from these, its identity and the date. Signatures are deterministic. So all
// gateways present the same authority without agreeing on anything, and a restart or a full disk changes no fingerprint.
//
// When the names change, the authority's certificate changes, but not its key or subject: an earlier one still verifies
// the names that it has. Clients hold all names of a certificate against the authority's constraints, so every name that
// may come and go by itself has a certificate of its own.
package certificate
