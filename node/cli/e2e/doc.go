// Package e2e has the end-to-end tests: scripts that run the command line, requests to the API of a running gateway,
// and the checks of the whole repository (imports, documentation, mutations). The tests run in the repository's root.
package e2e
