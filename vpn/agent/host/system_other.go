//go:build !linux && !windows && !darwin

package host

func openSystem(string) (system, error) { return system{}, ErrUnsupported }

// readNetwork reads no routes on these systems.
func readNetwork() (network, error) { return readLinks() }
