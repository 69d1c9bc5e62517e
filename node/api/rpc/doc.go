// Package rpc carries the operations of package api as JSON over HTTP.
//
// A gateway registers a function for each operation with [Serve] or one of its variants. [Handler] serves these
// functions on the control socket, and [RemoteHandler] over HTTPS, where it authenticates the caller and checks the
// role. A [Client] is the other end: pass it to [api.Op.Call].
//
// Read the files in this order:
//
//   - handler.go: routing, request bodies, idempotency keys and deadlines
//   - auth.go: authorization, login cookies and OpenID redirects
//   - query.go, list.go, edit.go: URL parameters, pages of lists and conditional edits
//   - stream.go: responses that are files or endless streams
//   - errors.go: the response to a refused request
//   - client.go: the client, its retry and its check of certificates
package rpc
