// Package diagnostics makes one archive about all gateways that is safe to attach to a public bug report.
//
// Two lines keep secrets out. Only what is listed is read at all: the [Part]s that the caller names, and of the [Log] the
// values under known keys. And every text passes a scrubber, at the gateway that it comes from, which alone knows its own
// secrets. The scrubbers of one archive share a random key, so a name has the same pseudonym at every gateway. The key is
// forgotten afterwards.
package diagnostics
