// Package netmon reports changes to the host's network configuration. It is implemented only on Linux.
package netmon
