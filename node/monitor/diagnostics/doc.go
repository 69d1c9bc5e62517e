// Package diagnostics builds one archive about all gateways that is safe to attach to a public bug report.
//
// Two defences keep secrets out. First, only allowlisted data is read: the [Part]s that the caller names, and [Log] values under
// known keys. Second, all text passes through a scrubber on the gateway that it comes from, because only that gateway knows its
// own secrets. The scrubbers of one archive share a random key, so that a name gets the same pseudonym on every gateway. The key
// is discarded afterwards.
package diagnostics
