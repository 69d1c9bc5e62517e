// Package membership joins a gateway to a cluster, admits other gateways, rotates the cluster's keys, and ends the gateway's
// membership.
//
//	                 token, key, login, or a member on the LAN
//	empty directory ───────────────────────────────────────────► member ──► evicted (ends)
//	      ▲    └── nobody found: creates a cluster ────────────────►│
//	      │                                                         │ reset by an administrator,
//	      │                                                         │ adopted by another cluster, or
//	      └──── old data is kept in before-TIME in the directory ◄──┘ merged into an older duplicate
//
// A member is a gateway whose admission is in the replicated store, written by another member ([Manager.Accept]). There is no
// leader: every member admits newcomers, and every member performs its steps of a key rotation when they are due. Only the uses
// of a join token are counted in one place, at the gateway that issued the token.
//
// join.go is the newcomer's side of a join, and admit.go the member's side. adopt.go has both sides of an adoption.
package membership
