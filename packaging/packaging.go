// Package packaging has the files that `gatemesh service install` installs, and those of the packages; see
// .goreleaser.yaml.
package packaging

import "embed"

// SystemdUnit is gatemesh.service.
//
//go:embed systemd/gatemesh.service
var SystemdUnit string

// SystemdUser is the unit's user, in the form of sysusers.d(5).
//
//go:embed systemd/gatemesh.conf
var SystemdUser string

// LaunchDaemon is the job's description, in the form of launchd.plist(5).
//
//go:embed launchd/gatemesh.plist
var LaunchDaemon string

// Completions has the completion script of each shell, as completions/gatemesh.SHELL.
//
//go:embed completions
var Completions embed.FS
