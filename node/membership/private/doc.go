// Package private makes directories and control sockets that other users of the host cannot use, for the gateway and for
// the client.
//
// On Unix that is a matter of file modes, and the socket is a Unix domain socket. On Windows it is a matter of access
// control lists, and the socket is a named pipe. The pipe has a random name, which is written to a file at the socket's
// path: pipes share one namespace, so another user could take a predictable name first.
package private
