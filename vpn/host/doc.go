// Package host changes the network configuration of a Linux host, for the gateway and for the client. Its caller only
// computes a Plan, as a pure function of the host's State. The package applies the plan, repairs it, and undoes it:
//
//	Open ─► undo what a crash has left ─► Set, Run ─► read State ─► Planner ─► write what differs ─► Close ─► undo
//
// The interface's addresses and routes disappear with the interface. All other changes are listed in a record before
// they are made. The record is a file, and the changed kernel settings are also listed in the process's nft table. So
// these settings can be restored if either the file or the table is lost, and other processes in the network namespace
// can see them.
//
// Gateways share their changes, and the last gateway undoes them. A client shares nothing. Of a gateway and a client,
// the one that has enabled forwarding limits it and undoes it. If the other still needs forwarding, it then enables
// forwarding as its own change.
package host
