// Package node wires together, starts and stops the components of one gateway. Start reading at [Node.run].
//
//		       administrator                          other gateways
//		             │                                       │
//		          service                                  mesh
//		      ┌──────┼─────────┬──────────────┐              │ calls back
//		      ▼      ▼         ▼              ▼              ▼
//		    store  session  membership   replication ◄── (all three)
//		      │      │
//		      └────► vpn ◄── devices
//
//	  - session decides which gateway serves a device,
//	  - membership decides which gateways belong to the cluster,
//	  - replication compares the replicas of all gateways,
//	  - service answers requests on the control socket,
//	  - datadir knows the files in the data directory.
//
// The reconciler applies every store change, local or replicated, to the running components.
package node
