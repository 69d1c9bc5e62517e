// Package devicefile decides what a device's configuration file contains, and whether an earlier file is outdated. It
// does no I/O.
//
// [Gateways] chooses the endpoint and the backup gateways, and [Routes] the allowed IPs. [Settings] combines the two
// with the resolvers and the MTU. Package service fills these types from the store, and package wgquick writes the
// file's text.
package devicefile
