// Package poll makes the packet path's system calls on Linux, with as few thread wake-ups as Go's scheduler allows.
// File descriptors must be non-blocking. docs/design/engine.md has the reasons.
//
// A light load is gathered by letting one goroutine read several descriptors. Steering it to fewer sockets would save
// more, but each change would let new packets overtake those in the former socket. With two or three descriptors, the
// additional epoll_wait costs as much as it saves.
package poll
