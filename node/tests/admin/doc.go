// Package admin tests with whole gateways what administrators do and see: accounts, directories, concurrent changes,
// imports, problems, alerts, history and metrics. See [gatemesh/node/nodetest].
package admin
