// Package poll makes the system calls of the packet path on Linux, with as few wake-ups of threads as Go's scheduler
// allows. Its descriptors must be non-blocking. docs/engine.md has the figures.
package poll
