// Package winservice installs and runs Windows services, for the gateway and for the client. It is empty on other
// systems.
package winservice
