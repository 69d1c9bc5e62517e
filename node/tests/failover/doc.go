// Package failover tests with whole gateways which gateway serves a device: steering, failover, drain, rebalancing,
// partitions, NATs, proxies, load balancers and virtual addresses. See [gatemesh/node/nodetest].
package failover
