// Package meshtest simulates a network in memory, so that many gateways run in one process and on
// the clock of testing/synctest. It implements [mesh.Network] and [discovery.LAN].
//
// The network has latency and loss. Tests can cut it between hosts, kill hosts, and make them
// vanish.
//
// Like a real network, it drops datagrams if a queue is full or the hosts are cut off from each other. Streams behave
// like TCP: their bytes are delayed until a cut heals, and a writer blocks when a window of 1 MiB is full.
package meshtest
