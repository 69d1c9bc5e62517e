// Package members tests with whole gateways which gateways belong to a cluster: joining, adoption, keys, eviction,
// restoring, and the replication of changes and revocations. See [gatemesh/node/nodetest].
package members
