// Package api defines what an administrator can ask of a running gateway: plain types, a small interface for each noun, and
// the client and server that carry them as JSON over HTTP.
//
// The gateway implements [Service]. [Handler] serves it on the control socket, and [RemoteHandler] over HTTPS to those whom
// the table in operations.go allows it. To add a request, add a method to an interface here, its route and its client method
// beside it, its row in that table, and the answer in node/service.
package api
