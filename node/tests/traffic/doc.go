// Package traffic tests with whole gateways where the packets of devices go: rules, networks, exits, trunks, TCP
// connections, DNS, and the control protocol of our own client. See [gatemesh/node/nodetest].
package traffic
