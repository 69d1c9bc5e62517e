// Package certificate provides the certificates of a gateway's admin port: from the cluster's own authority, from files,
// or by ACME.
//
// The store holds only a secret for the CA. The CA certificate is derived from that secret and the names that the gateways have
// published. A gateway's certificates are derived from the CA, the gateway's identity and the date. Signatures are
// deterministic, so all gateways present the same CA without coordination, and a restart or a full disk changes no fingerprint.
//
// When the names change, the CA certificate changes but keeps its key and subject, so an older CA certificate still verifies the
// names that it lists. Clients check every name in a certificate against the CA's constraints, so each name that can be added or
// removed independently gets its own certificate.
package certificate
