// Package api declares the operations that an administrator can call on a running gateway, and carries them as JSON over HTTP.
//
// Each operation is one variable next to its input and output types, such as [ChangeNetwork]. Its route, its roles, the client's
// call, the OpenAPI description and the web page's types are derived from that declaration. [Handler] serves the operations on
// the control socket, and [RemoteHandler] over HTTPS.
//
// To add an operation, declare it here, write its method in node/service, and connect the two in node/service/routes.go.
package api
