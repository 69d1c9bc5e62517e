// Gatemesh is a cluster of WireGuard gateways.
package main

import (
	"os"

	"gatemesh/node/cli"
)

func main() { os.Exit(cli.Main(os.Args, os.Stdout, os.Stderr)) }
