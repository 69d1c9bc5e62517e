package rpc

import (
	"encoding/json"
	"errors"
	"net/http"

	"gatemesh/node/api"
)

var statusOf = map[api.Code]int{
	api.Invalid:         http.StatusBadRequest,
	api.NotFound:        http.StatusNotFound,
	api.Ambiguous:       http.StatusConflict,
	api.Exists:          http.StatusConflict,
	api.Stale:           http.StatusConflict,
	api.Unauthenticated: http.StatusUnauthorized,
	api.NeedsCode:       http.StatusUnauthorized,
	api.Forbidden:       http.StatusForbidden,
	api.TooMany:         http.StatusTooManyRequests,
	api.Unavailable:     http.StatusServiceUnavailable,
	api.Internal:        http.StatusInternalServerError,
}

// Refuse sends an error as a [api.Problem].
func Refuse(w http.ResponseWriter, err error) {
	e := *asError(err)
	e.Message = api.HideSecrets(e.Message)
	status := statusOf[e.Code]
	if status == http.StatusUnauthorized {
		w.Header().Set("WWW-Authenticate", "Bearer")
	}
	w.Header().Set("Content-Type", "application/problem+json")
	w.WriteHeader(status)
	_ = json.NewEncoder(w).Encode(api.Problem{Title: http.StatusText(status), Status: status, Detail: e.Message, Code: e.Code, Hint: e.Hint, Fields: e.Fields}) // fails only if the client has disconnected
}

// asError converts err to an Error with a Code. An error with a Hint method is temporary, and becomes Unavailable.
func asError(err error) *api.Error {
	var e *api.Error
	if errors.As(err, &e) && e.Code != "" {
		return e
	}
	var passing interface {
		error
		Hint() string
	}
	if errors.As(err, &passing) {
		return api.Errorf(api.Unavailable, passing.Hint(), "%v", err)
	}
	out := &api.Error{Code: api.Internal, Message: err.Error()}
	if e != nil {
		out.Hint = e.Hint
	}
	return out
}
