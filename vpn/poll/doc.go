// Package poll makes the packet path's system calls on Linux, with as few thread wake-ups as Go's scheduler allows.
// File descriptors must be non-blocking. docs/design/engine.md has the measurements.
package poll
